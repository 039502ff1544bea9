"""The inbox, which records the messages that `once` handlers have committed."""
