"""Drop duplicate rows in Ray Data, even if a task dies and is retried. Needs ``pip install "ray[data]"``.

``if seen.add(text)`` loses rows: a retried task finds the entries of its first attempt, and drops its own rows as
duplicates. So record *which row* came first. That row gets the same answer however often it asks.
"""

import os

import ray

import concoord_ray as concoord


@concoord.replicated
class FirstRows:
    def __init__(self):
        self.first = {}

    def claim(self, texts, row_ids):
        """Return for each row whether it is the one to keep. For long texts, pass their hashes."""
        return [self.first.setdefault(text, row_id) == row_id for text, row_id in zip(texts, row_ids, strict=True)]


def deduplicate(batch, first_rows, batches):
    # A row's id must be unique, and the same in a retry: a primary key, or a file's name with a line number.
    keep = first_rows.claim(batch["text"].tolist(), batch["id"].tolist())
    if batches.increment() == 2:
        os._exit(1)  # A worker dies after its call, and before Ray has its output.
    return {column: values[keep] for column, values in batch.items()}


first_rows, batches = FirstRows.remote(), concoord.Counter.remote()  # Unnamed, so they end with this job.
rows = ray.data.from_items([{"id": n, "text": f"page {n // 2}"} for n in range(2000)], override_num_blocks=4)
unique = rows.map_batches(deduplicate, fn_args=[first_rows, batches], batch_size=500, num_cpus=0.5).take_all()
print(f"{len(unique)} rows with {len({row['text'] for row in unique})} texts; retried: {batches.getvalue() > 4}")
