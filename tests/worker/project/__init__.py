"""The app installed in every test worker."""
