"""A member as a process of the operating system: its priority, its memory, its output and its end."""
