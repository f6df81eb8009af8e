"""How members and clients find each other, and exchange messages.

Each member and client has a ``messenger`` for its connections and ticks. ``wire`` lists all messages, and
``member_directory`` locates the members. ``peer_sender`` and ``reply_queues`` apply backpressure to slow receivers.
"""
