"""Only those who have the secret can connect, and no saved file reveals it."""
