"""How members and clients find each other, and exchange messages.

Each has a ``messenger`` for its connections and ticks. ``wire`` lists all messages, and ``member_directory`` says where
the members are. ``peer_sender`` and ``reply_queues`` keep a slow member or client from filling the sender's memory.
"""
