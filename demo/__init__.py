"""A demo Django project that processes a month of flights, with one group per aircraft."""
