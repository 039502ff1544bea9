"""The publisher and worker program for each peer."""
