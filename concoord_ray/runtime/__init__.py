"""What a replicated method can use: its call, time and random numbers, wait queues, timers, and the decorators."""
