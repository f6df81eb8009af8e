"""``TasksWithGrants`` by itself. ``test_call_lifecycle`` tests the ``EndTask`` that follows."""

from __future__ import annotations

from concoord_ray.client.ended_tasks import IDLE_TICKS, TasksWithGrants
from concoord_ray.protocol.callers import IN_TASK

CALLER = f"1{IN_TASK}task"


def ended_after(tasks: TasksWithGrants, ticks: int) -> list[str]:
    """Look at the tasks so many times, and return those that the last look has found ended."""
    return [list(tasks.find_ended()) for _ in range(ticks)][-1]


def test_a_task_has_ended_after_some_idle_ticks_and_until_it_is_forgotten() -> None:
    running = {"task"}
    tasks = TasksWithGrants(running.__contains__)
    tasks.watch_caller(CALLER)
    tasks.watch_caller("2")  # A caller outside of any task.
    assert (ended_after(tasks, IDLE_TICKS), tasks.is_any_running) == ([], True)
    running.clear()
    assert (ended_after(tasks, IDLE_TICKS - 1), tasks.is_any_running) == ([], False)
    assert ended_after(tasks, 1) == ended_after(tasks, 1) == ["task"]
    tasks.forget("task")
    assert ended_after(tasks, IDLE_TICKS) == []


def test_a_new_call_restarts_the_count_and_a_late_one_does_not() -> None:
    tasks = TasksWithGrants(lambda _: False)
    tasks.watch_again(CALLER)
    assert ended_after(tasks, IDLE_TICKS - 1) == []
    tasks.watch_caller(CALLER)
    assert ended_after(tasks, IDLE_TICKS - 1) == []
    tasks.watch_again(CALLER)
    assert ended_after(tasks, 1) == ["task"]
