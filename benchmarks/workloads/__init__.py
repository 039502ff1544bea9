"""One Django project for the benchmarks that run whole workers, most of them on PostgreSQL."""
