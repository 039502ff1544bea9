"""Tasks, handlers and sample data that fill the pages of the admin demo."""
