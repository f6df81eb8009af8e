"""Fire the timeouts, timers and alarms of ``tables.deadlines`` (``timers``), and notice ``polling`` objects."""
