"""Classes that nobody has tidied for replication. ``test_untidy_classes.py`` runs each plain and replicated.

``step(n)`` returns something that depends on its process, such as the order of a set. So two runs are compared by
``shape``, which leaves that out; and ``holds`` says whether the object still agrees with all that it has answered.
"""

import collections
import graphlib
import json

import concoord_ray as concoord

WORDS = ["ash", "birch", "cedar", "elm", "fir", "larch", "maple", "oak", "pine", "yew"]


class Untidy:
    needs = ()
    #: Whether each step leaves a state that depends on its process.
    differs = False

    @staticmethod
    def shape(answer):
        return sorted(answer)

    @concoord.readonly
    def holds(self, told):
        return True

    @concoord.readonly
    def look(self):
        return {}


class Rooms(Untidy):
    def __init__(self):
        self.members = collections.defaultdict(set)

    def step(self, n):
        self.members[n % 2].update(WORDS[n % 7 :][:4])
        return list(self.members[n % 2])


class Votes(Untidy):
    shape = staticmethod(WORDS.__contains__)

    def __init__(self):
        self.votes = []

    def step(self, n):
        self.votes += WORDS
        return max(set(self.votes), key=self.votes.count)


class Build(Untidy):
    def __init__(self):
        self.graph = {}

    def step(self, n):
        self.graph[f"goal{n}"] = set(WORDS)
        return list(graphlib.TopologicalSorter(self.graph).static_order())


class Message(Untidy):
    def __init__(self):
        self.known = {"all": set(WORDS)}

    def step(self, n):
        return f"{n} is not among {self.known['all']}"


class Scheduler(Untidy):
    """Its callers learn the owners only by a read."""

    shape = staticmethod(len)

    def __init__(self):
        self.idle, self.owner = {"gpu": {f"{word}{n}" for word in WORDS for n in range(9)}}, {}

    def step(self, n):
        self.owner[n] = self.idle["gpu"].pop()
        return ()

    @concoord.readonly
    def look(self):
        return self.owner


#: Two fresh processes may give objects the same addresses. They do not if they make them in the order of this set,
#: since ``...`` hashes by an address that the system draws at random.
SEATS = {(f"{word}{n}", ...) for word in WORDS for n in range(30)}


class Seat:
    def __init__(self, number):
        self.number = number


class Theatre(Untidy):
    """Has a set of plain objects, whose order is the same on all replicas."""

    shape = staticmethod(len)

    def __init__(self):
        self.rows, self.sold = [{Seat(number) for number in range(300)}], []

    def step(self, n):
        self.sold.append(self.rows[0].pop())
        return [self.sold[-1].number]

    @concoord.readonly
    def holds(self, told):
        return told == [[seat.number] for seat in self.sold]


class SeatByAddress(Seat):
    def __hash__(self):
        return id(self) // 16


class Cinema(Theatre, Untidy):
    """Has a set of objects, whose order depends on their addresses."""

    differs = True

    def __init__(self):
        self.rows, self.sold = [{SeatByAddress(number) for number, _ in SEATS}], []


class Tickets(Untidy):
    """Stores memory addresses."""

    differs = True
    shape = staticmethod(len)

    def __init__(self):
        self.issued = []

    def step(self, n):
        self.issued.append((id(seat := Seat(n)), seat))
        return [self.issued[-1][0]]

    @concoord.readonly
    def holds(self, told):
        return told == [[number] for number, _ in self.issued]


class Tags(Untidy):
    needs = ("pydantic",)

    @staticmethod
    def shape(answer):
        return sorted(json.loads(answer)["tags"])

    def step(self, n):
        import pydantic

        return pydantic.create_model("Post", tags=(set[str], ...))(tags=WORDS[n % 5 :]).model_dump_json()


class Sales(Untidy):
    needs = ("polars",)

    def step(self, n):
        import polars as pl

        return pl.DataFrame({"tree": WORDS * 2, "n": range(n, n + 20)}).group_by("tree").agg(pl.col("n").sum()).rows()


class Nearest(Untidy):
    needs = ("scipy",)

    @staticmethod
    def shape(answer):
        return answer.query([0.0])[0]

    def step(self, n):
        from scipy.spatial import cKDTree

        return cKDTree([[float(n + each)] for each in range(40)])


class Search(Untidy):
    """Its fitted model stores a memory address, and stores it again whenever a repair has brought another."""

    needs = ("sklearn",)
    differs = True

    def __init__(self):
        from sklearn.feature_extraction.text import TfidfVectorizer

        self.model = TfidfVectorizer().fit(WORDS)

    def step(self, n):
        return self.model.transform([WORDS[n % 10]]).indices.tolist()
