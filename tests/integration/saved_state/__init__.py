"""State on disks, in backups and in archives outlives its processes and its cluster."""
