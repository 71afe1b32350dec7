"""Which code a context reaches: generators, tasks, threads and decorated functions."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context, copy_context

import pytest

from allsource import BlockingRepository, InvalidRequest, NewEvent, context
from allsource.common.appending.contexts import CONTEXT, only
from allsource.storage.model.appends.append_context import context_of


def labels():
    current = CONTEXT.get()
    return None if current is None else " ".join(current.labels)


def suspended(label="rows"):
    def rows():
        with context(labels=[label]):
            yield 1
            yield 2

    next(generator := rows())
    return generator


@contextmanager
def wrapped(**options):
    with context(**options):
        yield


@pytest.mark.parametrize("block", [context, wrapped])
@pytest.mark.parametrize("end", [list, lambda generator: generator.close()], ids=["exhausted", "closed"])
@pytest.mark.parametrize("is_elsewhere", [False, True])
def test_a_generator_of_an_earlier_block_does_not_change_a_later_one(block, end, is_elsewhere):
    def earlier():
        with block(labels=["ada"]):
            generator = suspended()
        assert labels() is None
        return generator

    generator = Context().run(earlier) if is_elsewhere else earlier()
    with block(labels=["bob"]):
        end(generator)
        assert labels() == "bob"
    assert labels() is None


@pytest.mark.parametrize(
    ("block", "end"), [(context, list), (context, lambda g: g.close()), (wrapped, lambda g: g.close())]
)
def test_a_block_outlasts_a_generator_that_ends_inside_it(block, end):
    with context(labels=["outer"]):
        generator = suspended()
        with block(labels=["bob"], inherit=False):
            end(generator)
            assert labels() == "bob"
        assert labels() == "outer"


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_two_generators_leave_nothing_in_either_order(order):
    generators = suspended("a"), suspended("b")
    for index in order:
        generators[index].close()
    assert labels() is None


def test_an_abandoned_coroutine_of_the_library_does_not_change_other_code():
    async def call():
        with only(None):
            await asyncio.sleep(0)

    Context().run((coroutine := call()).send, None)
    with context(labels=["bob"]):
        coroutine.close()
        assert labels() == "bob"


async def test_a_block_can_end_in_another_task():
    async def leave(block):
        block.__exit__(None, None, None)
        return labels()

    with context(labels=["outer"]):
        (block := context(labels=["inner"])).__enter__()
        assert await asyncio.create_task(leave(block)) == "outer"
    assert labels() is None


@pytest.mark.parametrize(("options", "expected"), [({}, "task"), ({"inherit": True}, "ada task")])
async def test_a_task_keeps_an_ended_blocks_context_but_a_new_block_must_ask_for_it(options, expected):
    async def later():
        with context(labels=["task"], **options):
            inside = labels()
        return inside, labels()

    with context(labels=["ada"]):
        task = asyncio.create_task(later())
    assert await task == (expected, "ada")


@pytest.mark.parametrize("outer", [lambda: context(labels=["app"]), lambda: only(context_of({}, ["app"]))])
@pytest.mark.parametrize(("inherit", "expected"), [(None, "app bob"), (False, "bob")])
def test_a_new_block_inherits_what_the_ended_one_had_inherited(outer, inherit, expected):
    with outer():
        with context(labels=["ada"], inherit=inherit):
            copied = copy_context()
        assert copied.run(context(labels=["bob"])(labels)) == expected


def test_a_block_that_began_in_an_open_one_passes_its_context_on():
    with context(labels=["ada"]):
        (copied := copy_context()).run(context(labels=["task"]).__enter__)
    assert copied.run(context(labels=["inner"])(labels)) == "ada task inner"


def test_a_chain_of_tasks_does_not_keep_its_ended_blocks():
    def start_next():
        with context(labels=["again"]):
            return copy_context()

    current = Context()
    for _ in range(5):
        current = current.run(start_next)
    assert len(current[CONTEXT].blocks) == len(current[CONTEXT].layers) == 1


def test_a_second_entry_is_refused():
    with (block := context(labels=["a"])):
        with pytest.raises(InvalidRequest), block:
            pass
        assert labels() == "a"


def test_a_thread_pool_gets_a_copied_context_and_does_not_keep_it():
    with BlockingRepository("memory://") as store, ThreadPoolExecutor(1) as threads:
        with context(labels=["ada"]):
            threads.submit(copy_context().run, store.append, "s", NewEvent.json("T")).result()
        threads.submit(store.append, "s", NewEvent.json("T")).result()
        assert [event.labels for event in store.read_stream("s")] == [("ada",), ()]


def test_it_decorates_each_call_of_a_function():
    @context(labels=["own"])
    def nested(depth):
        return nested(depth - 1) if depth else labels()

    with context(labels=["ada"]):
        assert nested(2) == "ada own"
    assert (nested(0), labels(), nested.__name__) == ("own", None, "nested")


@pytest.mark.parametrize("is_hidden", [False, True])
async def test_it_decorates_concurrent_calls_of_an_async_def(is_hidden):
    async def work():
        await asyncio.sleep(0)
        return labels()

    decorated = context(labels=["own"])((lambda: work()) if is_hidden else work)

    async def request(customer):
        with context(labels=[customer]):
            return await decorated(), labels()

    assert await asyncio.gather(request("ada"), request("bob")) == [("ada own", "ada"), ("bob own", "bob")]
    assert inspect.iscoroutinefunction(decorated) is not is_hidden


def test_it_refuses_to_decorate_a_generator():
    def rows():
        yield

    async def async_rows():
        yield

    for function in (rows, async_rows):
        with pytest.raises(InvalidRequest, match="generator"):
            context(labels=["a"])(function)
