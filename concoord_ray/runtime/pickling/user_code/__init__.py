"""The users' classes (``user_code``). Data refer to their ``code_parts`` and ``inner_values`` by name."""
