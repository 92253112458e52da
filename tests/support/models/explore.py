"""All that can happen to a world, explored breadth-first: no chance, no clock, each state once.

A rule gives the steps that a state allows.  A step that is somebody's misfortune (a crash, a cut, a time-out) counts; states are explored
in the order of how many it takes to get there, so a story that is told has the fewest of them, and then the fewest steps.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import NamedTuple


class Step[W: Hashable](NamedTuple):
    """Something that may happen next: what it is, what it leads to, and whether it is a misfortune."""

    what: str
    then: W
    mishap: bool = False


@dataclass
class Explored[W: Hashable]:
    """What was found.  ``wrong``: what must not be, "" if there is nothing, and ``story``: the way there.

    ``ends``: states in which all is over.
    """

    states: int
    ends: int
    wrong: str = ""
    story: tuple[str, ...] = ()

    def __str__(self) -> str:
        if not self.wrong:
            return f"{self.states} states, {self.ends} ends"
        return "\n".join([f"{self.wrong}, the {self.states}th state:", *(f"{n:3} {what}" for n, what in enumerate(self.story, 1))])


def explore[W: Hashable](
    start: W, steps: Callable[[W], Iterable[Step[W]]], wrong: Callable[[W], str], over: Callable[[W], bool], mishaps: int
) -> Explored[W]:
    """Every state that ``start`` can come to with at most so many mishaps.

    ``wrong``: what must not be in a state, "" if it may be.  From each state something must lead to one that is ``over``, without any
    further mishap: a state from which nothing does is wrong as well.
    """
    number, states = {start: 0}, [start]
    came: list[tuple[int, str]] = [(0, "")]  # from which state, and how
    before: list[list[int]] = [[]]  # the states that lead there without a mishap
    best = [(0, 0)]  # mishaps and steps that it takes
    todo, done = [(0, 0, 0)], bytearray(1)
    ends: list[int] = []

    def found(wrong: str = "", n: int = 0) -> Explored[W]:
        story = []
        while n:
            n, what = came[n]
            story.append(what)
        return Explored(len(states), len(ends), wrong, tuple(reversed(story)))

    while todo:
        failed, after, n = heapq.heappop(todo)
        if done[n]:
            continue
        done[n] = 1
        if what := wrong(states[n]):
            return found(what, n)
        if over(states[n]):
            ends.append(n)
        for step in steps(states[n]):
            cost = failed + step.mishap, after + 1
            if cost[0] > mishaps:
                continue
            if (to := number.get(step.then)) is None:
                to = number[step.then] = len(states)
                states.append(step.then)
                came.append((n, step.what))
                before.append([])
                best.append(cost)
                done.append(0)
                heapq.heappush(todo, (*cost, to))
            elif cost < best[to]:
                best[to], came[to] = cost, (n, step.what)
                heapq.heappush(todo, (*cost, to))
            if not step.mishap:
                before[to].append(n)
    finish, back = set(ends), list(ends)
    while back:
        new = set(before[back.pop()]) - finish
        finish |= new
        back += new
    if stuck := [(*best[n], n) for n in range(len(states)) if n not in finish]:
        return found("nothing leads to an end any more", min(stuck)[2])
    return found()
