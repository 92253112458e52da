"""The prediction of a job's next step."""

from __future__ import annotations

from mig.economy.steps import MAX_AGE_S, MAX_KINDS, Step, StepHistory

CC = 1000, "cc1"


def history(*lengths):
    made = StepHistory()
    for cpu_s in lengths:
        made.add(0.0, CC, Step(cpu_s, 0.0))
    return made


def test_three_recent_steps_of_the_same_user_and_name_predict_the_next():
    assert history(1, 1).predict(0.0, CC) is None
    assert history(9, 1, 2, 3).predict(0.0, CC) == Step(2, 0.0)
    assert history(1, 1, 1).predict(0.0, (1001, "cc1")) is None
    assert history(1, 1, 1).predict(MAX_AGE_S + 1, CC) is None


def test_a_few_long_steps_among_short_ones_predict_a_short_one():
    assert history(9, 0.02, 9).predict(0.0, CC).cpu_s == 0.04


def test_each_failed_move_in_a_row_doubles_the_pause():
    made = history(1, 1, 1)

    def pause():
        made.note_move(CC, has_arrived=False)
        steps = 0
        while made.predict(0.0, CC) is None:
            made.add(0.0, CC, Step(1, 0.0))
            steps += 1
        return steps

    assert [pause() for _ in range(7)] == [3, 6, 12, 24, 48, 64, 64]
    made.note_move(CC, has_arrived=True)
    assert pause() == 3


def test_the_history_is_bounded():
    made = history(1, 1, 1)
    for n in range(MAX_KINDS):
        made.add(0.0, (n, "other"), Step(1, 0.0))
    assert made.predict(0.0, CC) is None


def test_steps_are_placed_only_while_they_are_long_and_a_whole_one_had_little_io() -> None:
    past = history()
    for _ in range(3):
        past.add(0, CC, Step(1.0, 0.5), has_stayed=False)
    assert past.predict_placed(0, CC) is None
    past.add(0, CC, Step(1.0, 0.1))
    assert past.predict_placed(0, CC) == Step(1.0, 0.1)
    past.add(0, CC, Step(1.0, 0.4))
    assert past.predict_placed(0, CC) is None
    past.add(0, CC, Step(1.0, 0.0))
    past.add(0, CC, Step(0.05, 0.0), has_stayed=False)
    assert past.predict_placed(0, CC) is None


def test_running_steps_allow_placement_until_ended_ones_contradict_them():
    past = history()
    past.add_unfinished(0, CC, [Step(0.5, 0.0), Step(0.5, 0.0)])
    assert past.predict_placed(0, CC) is None
    past.add_unfinished(0, CC, [Step(0.01, 0.9), Step(0.4, 0.3), Step(0.5, 0.3), Step(0.6, 0.2)])
    assert past.predict_placed(0, CC) == Step(0.8, 0.2)
    assert past.predict(0, CC) is None, "the running ones are judged by their age"
    past.add(0, CC, Step(1.0, 0.5))
    assert past.predict_placed(0, CC) is None
    past.add(0, CC, Step(0.05, 0.0))
    assert past.predict_placed(0, CC) is None


def test_a_command_that_runs_again_gets_its_own_history_back():
    past, later = history(), 10 * MAX_AGE_S
    for command, cpu_s in [("large", 2.0), ("small", 0.05)]:
        for _ in range(3):
            past.add(0, CC, Step(cpu_s, 0.0), command=command)
    assert past.resume(later, "small") == past.resume(later, "other") == []
    assert past.predict_placed(later, CC) is None
    assert past.resume(later, "large") == [CC]
    assert past.predict_placed(later, CC) == Step(2.0, 0.0)

    past.add(later, CC, Step(0.05, 0.0), command="large")
    assert past.resume(2 * later, "large") == []
