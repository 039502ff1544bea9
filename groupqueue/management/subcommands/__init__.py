"""The subcommands of `group_queues`."""
