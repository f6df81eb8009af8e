"""ConCoord's tools: its commands, and proxies that reach an ensemble by address, without Ray."""
