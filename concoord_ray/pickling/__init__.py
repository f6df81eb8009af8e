"""Turn values, exceptions and classes into bytes and back, between processes that have different code."""
