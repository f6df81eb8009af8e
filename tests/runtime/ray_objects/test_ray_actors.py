"""Which attributes of an actor's handle are methods of the actor."""

from tests.runtime.pickling.ray_types.test_actor_handles import handle


def test_private_and_special_methods_can_be_called_but_probes_find_nothing() -> None:
    names = ["_private", "__call__", "__len__", "__ray_ready__"]
    assert [getattr(handle(1), name).name for name in names] == names
    assert not any(hasattr(handle(1), name) for name in ("__deepcopy__", "__array__", "_repr_html_", "_ray_actor_id"))
