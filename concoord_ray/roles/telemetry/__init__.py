"""The metrics, events and warnings of members, and the slow log. These only observe."""
