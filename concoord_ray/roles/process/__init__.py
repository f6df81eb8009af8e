"""A member as an operating system process: its priority, its memory, its output and its exit."""
