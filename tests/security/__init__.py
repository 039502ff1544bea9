"""Security tests: untrusted data, ACLs, passwords and TLS."""
