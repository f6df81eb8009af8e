"""This release works with the last one, and with a Ray whose private names have changed."""
