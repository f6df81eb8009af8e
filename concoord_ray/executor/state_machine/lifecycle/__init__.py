"""Execute the commands that create, upgrade, restore and delete objects. ``audit`` describes them for the log."""
