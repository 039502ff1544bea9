"""A soak test that checks the guarantees under process, network and server faults."""
