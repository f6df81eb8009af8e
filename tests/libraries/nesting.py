"""A library that applies nest_asyncio when it is imported, as several libraries for LLMs have done."""

import importlib

importlib.import_module("nest_asyncio").apply()
