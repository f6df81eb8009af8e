"""Finding the objects of keys, in a table that has no state machine around it."""

from __future__ import annotations

from unittest.mock import Mock

from concoord_ray.executor.state_machine.tables.groups import Group, Record
from concoord_ray.executor.state_machine.tables.keyed_objects import KeyedObjects
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.protocol.commands import Call, ObjectInfo
from concoord_ray.protocol.family_keys import CONTAINS
from concoord_ray.runtime.pickling.user_code.user_code import Code, StoredCode

FAMILY = 1


def add(objects: ObjectTable, object_id: int, name: str, family: int = 0) -> Record:
    group = Group()
    code = group.add_code(Code(StoredCode(b"id", "shop:User")), objects.library)
    record = Record(ObjectInfo(object_id, name, "User", {}, family=family), code, group)
    objects.add(record)
    return record


def table_with_family() -> tuple[ObjectTable, KeyedObjects]:
    objects = ObjectTable("here", Mock(wall_ns=0))
    keyed = KeyedObjects(objects)
    keyed.add(2, add(objects, FAMILY, "users", FAMILY), "17")
    return objects, keyed


def test_a_key_has_its_object_until_that_is_removed() -> None:
    objects, keyed = table_with_family()
    assert keyed.find((FAMILY, "17")) is objects[2]
    assert keyed.with_members(FAMILY) == [objects[FAMILY], objects[2]]
    objects.remove(2)
    assert keyed.find((FAMILY, "17")) is None


def test_an_object_that_only_has_the_name_of_a_key_is_not_its_object() -> None:
    objects, keyed = table_with_family()
    add(objects, 3, "users[18]")
    assert keyed.find((FAMILY, "18")) is None


def test_a_call_is_for_the_object_of_its_first_key_unless_it_is_a_method_of_the_family() -> None:
    _, keyed = table_with_family()

    def target(method: str, key_text: str) -> int:
        return keyed.target_of(Call(FAMILY, method, "main", b"", family_keys=((FAMILY, key_text),)))

    assert [target("visit", "17"), target("visit", "18"), target(CONTAINS, "17")] == [2, FAMILY, FAMILY]


def test_the_code_of_a_family_stays_while_one_of_its_objects_does() -> None:
    objects, _ = table_with_family()
    objects.remove(FAMILY)
    assert list(objects.library.codes) == [b"id"]
    objects.remove(2)
    assert objects.library.codes == {}
