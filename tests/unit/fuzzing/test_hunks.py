"""Which statements of a file count as changed, and when they count as reached."""

import textwrap

import pytest

from kvpoll.fuzzing.comparing.hunks import FileDiff, Mark

OLD = '''
import math

LIMIT = 3


class Queue:
    def pop(self, n):
        """Pop."""
        total = 0
        if n > LIMIT:
            total += 1
            total += 2
        else:
            total += 4
        try:
            total += 8 // n
        except ZeroDivisionError:
            total += 16
        match n:
            case 7:
                total += 32
        return total

    def unused(self):
        return math.pi
'''


def diff_with(before, after):
    assert OLD.count(before) == 1
    return FileDiff("q.py", OLD, OLD.replace(before, after))


def kinds_reached(diff, age, n):
    marks = []
    names = {"report": marks.append}
    exec(compile(diff.probed(age, "report"), "q.py", "exec"), names)
    assert marks == [], "an import reaches nothing"
    assert names["Queue"].pop.__doc__ == "Pop."
    names["Queue"]().pop(n)
    return {Mark(*fields).kind for fields in marks}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("total = 0", "total = 0  # A comment."),
        ('"""Pop."""', '"""Take one."""'),
        ("total += 8 // n", "total += (\n                8\n                // n\n            )"),
    ],
)
def test_comments_and_layout_make_no_hunk(before, after):
    assert diff_with(before, after).hunks == []


def test_the_order_of_functions_makes_no_hunk():
    first, second = "def a():\n    return 1\n", "def b():\n    return 2\n"
    assert FileDiff("q.py", first + second, second + first).hunks == []


@pytest.mark.parametrize(
    ("before", "after", "reaching", "missing"),
    [
        ("total += 2", "total += 3", 5, 1),
        ("total += 4", "total += 5", 1, 5),
        ("total += 16", "total += 17", 0, 1),
        ("total += 32", "total += 33", 7, 1),
    ],
)
def test_a_changed_statement_is_reached_only_on_its_branch(before, after, reaching, missing):
    for age in ("old", "new"):
        assert age in kinds_reached(diff_with(before, after), age, reaching)
        assert age not in kinds_reached(diff_with(before, after), age, missing)


@pytest.mark.parametrize(
    ("deleted", "n"),
    [
        ("            total += 2\n", 5),
        ("            total += 1\n", 5),
        ("        else:\n            total += 4\n", 1),
        ("        match n:\n            case 7:\n                total += 32\n", 7),
    ],
)
def test_the_new_tree_reports_each_run_in_which_the_old_one_reaches_a_deletion(deleted, n):
    (hunk,) = diff_with(deleted, "").hunks
    assert (hunk.is_deletion, hunk.is_local, hunk.function) == (True, True, "Queue.pop")
    assert kinds_reached(diff_with(deleted, ""), "old", n) == {"old"}
    assert kinds_reached(diff_with(deleted, ""), "new", n) == {"near"}


def test_a_statement_that_leaves_its_condition_has_changed():
    assert len(
        diff_with("            total += 4\n", "            pass\n        total += 4\n").hunks
    )


def test_two_statements_on_one_line_are_told_apart():
    old, new = (f"def f():\n    a = 1; b = {value}\n" for value in (2, 3))
    assert [hunk.statements for hunk in FileDiff("q.py", old, new).hunks] == [2]


def test_a_constant_is_reached_where_it_is_used_and_an_import_is_not_reached_by_itself():
    constant = diff_with("LIMIT = 3", "LIMIT = 4")
    assert [hunk.is_local for hunk in constant.hunks] == [False]
    assert kinds_reached(constant, "new", 1) == {"use"}
    assert kinds_reached(diff_with("import math", "import cmath as math"), "new", 1) == set()


def test_a_deleted_method_can_have_an_effect_anywhere():
    (hunk,) = diff_with("    def unused(self):\n        return math.pi\n", "").hunks
    assert (hunk.function, hunk.is_deletion, hunk.is_local) == ("Queue.unused", True, False)


def test_a_hunk_has_the_names_of_its_conditions_and_those_that_it_replaces():
    source = textwrap.dedent("""
        def free(self):
            if self.is_mamba:
                self.{table}.clear()
    """)
    (hunk,) = FileDiff("q.py", source.format(table="slots"), source.format(table="rows")).hunks
    assert {"free", "is_mamba"} <= hunk.names
    assert (hunk.dropped, hunk.introduced) == ({"slots"}, {"rows"})
