"""Fire the timers and alarms of ``core.deadlines`` (``timers``), and notice ``polling`` objects."""
