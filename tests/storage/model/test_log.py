"""Compares `PartitionState` with a replay of the log's entries."""

from hypothesis import given
from hypothesis import strategies as st

from allsource.storage.model.entry import CONFIG, NOOP, Configuration, Entry, make_entry
from allsource.storage.model.log import ConfigurationAt, PartitionState, TermStart

STEPS = st.lists(st.tuples(st.integers(0, 2), st.booleans(), st.integers(0, 30)), max_size=40)


def replayed(log: list[Entry]) -> PartitionState:
    terms = [e.term for e in log]
    return PartitionState(
        0,
        last_index=len(log),
        last_term=terms[-1] if log else 0,
        last_timestamp_us=1 if log else 0,
        terms=[TermStart(i, t) for i, t in enumerate(terms, 1) if i == 1 or terms[i - 2] != t],
        configurations=[
            ConfigurationAt(e.index, Configuration((str(e.index),))) for e in log if e.kind == CONFIG
        ],
    )


@given(STEPS)
def test_the_state_equals_a_replay_even_after_a_truncation(steps: list[tuple[int, bool, int]]) -> None:
    state, log = PartitionState(0), list[Entry]()
    for rise, configures, cut in steps:
        if cut and cut <= len(log):
            del log[cut - 1 :]
            state.end_with(log[-1] if log else None)
        else:
            index, term = len(log) + 1, (log[-1].term if log else 0) + rise
            opens = not log or term != log[-1].term
            entry = make_entry(
                partition=0,
                index=index,
                term=term,
                kind=CONFIG if configures else NOOP,
                first_position=1,
                timestamp_us=1,
                payload=Configuration((str(index),)).encode() if configures else b"",
            )
            log.append(entry)
            assert state.append(entry) is opens
        assert state == replayed(log)
