"""Every public method of psycopg and asyncpg. It has a writer here, or is listed as sending none of the user's SQL."""

import asyncio
import contextlib
import inspect
import io

import asyncpg
import atone
import psycopg
from asyncpg.prepared_stmt import PreparedStatement


def insert(number):
    return f"INSERT INTO entry (id) VALUES ({number}) RETURNING id"


async def drain(rows):
    return [row async for row in rows]


async def finish(result):
    return await result if inspect.isawaitable(result) else result


async def enter(stack, manager):
    """Enters a context manager of either kind."""
    is_async = hasattr(manager, "__aenter__")
    return await stack.enter_async_context(manager) if is_async else stack.enter_context(manager)


async def by_copy(one, number):
    async with contextlib.AsyncExitStack() as stack:
        copy = await enter(stack, one.cursor().copy("COPY entry (id) FROM STDIN"))
        await finish(copy.write_row([number]))


async def by_stream(one, number):
    rows = one.cursor().stream(insert(number))
    await drain(rows) if hasattr(rows, "__aiter__") else list(rows)
    # libpq stays in single-row mode until the next plain query, which breaks a later pipeline on any server.
    await finish(one.execute("SELECT 1"))


async def by_pipeline(one, number):
    async with contextlib.AsyncExitStack() as stack:
        await enter(stack, one.pipeline())
        await finish(one.execute("SELECT 1"))
        await finish(one.execute(insert(number)))


async def by_server_cursor(one, number):
    """Its query could call a function that writes. So it must join, and a detached write after it is still covered."""
    async with contextlib.AsyncExitStack() as stack:
        await enter(stack, one.transaction())
        await finish((await enter(stack, one.cursor("named"))).execute("SELECT 1"))
        with atone.detached():
            await finish(one.execute(insert(number)))


PSYCOPG = {
    "execute": lambda one, number: one.execute(insert(number)),
    "executemany": lambda one, number: one.cursor().executemany(insert("%s"), [[number]]),
    "copy": by_copy,
    "stream": by_stream,
    "pipeline": by_pipeline,
    "cursor": by_server_cursor,
}
PSYCOPG_OTHERS = """add_notice_handler add_notify_handler cancel cancel_safe close commit connect fetchall fetchmany
fetchone fileno mogrify nextset notifies remove_notice_handler remove_notify_handler results rollback scroll
set_autocommit set_deferrable set_isolation_level set_read_only set_result setinputsizes setoutputsize tpc_begin
tpc_commit tpc_prepare tpc_recover tpc_rollback transaction wait xid"""


def in_transaction(write):
    async def run(one, number):
        async with one.transaction():
            await write(one, number)

    return run


def prepared(use):
    async def run(one, number):
        await use(await one.prepare(insert(number)))

    return in_transaction(run)


async def by_copy_from_query(one, number):
    """The proxy covers this statement, or refuses it."""
    with atone.detached(), contextlib.suppress(KeyError, asyncpg.FeatureNotSupportedError):
        async with atone.transaction():
            await one.copy_from_query(insert(number + 1000), output=io.BytesIO())
            raise KeyError
    await one.execute(insert(number))


ASYNCPG = {
    "execute": lambda one, number: one.execute(insert(number)),
    "fetch": lambda one, number: one.fetch(insert(number)),
    "fetchrow": lambda one, number: one.fetchrow(insert(number)),
    "fetchval": lambda one, number: one.fetchval(insert(number)),
    "executemany": lambda one, number: one.executemany(insert("$1"), [[number]]),
    "fetchmany": lambda one, number: one.fetchmany(insert("$1"), [[number]]),
    "copy_records_to_table": lambda one, number: one.copy_records_to_table("entry", records=[(number, 1)]),
    "copy_to_table": lambda one, number: one.copy_to_table("entry", source=io.BytesIO(b"%d\t1" % number)),
    "copy_from_query": by_copy_from_query,
    "cursor": in_transaction(lambda one, number: drain(one.cursor(insert(number)))),
}
STATEMENTS = {
    "fetch": prepared(lambda statement: statement.fetch()),
    "fetchrow": prepared(lambda statement: statement.fetchrow()),
    "fetchval": prepared(lambda statement: statement.fetchval()),
    "executemany": prepared(lambda statement: statement.executemany([[]])),
    "fetchmany": prepared(lambda statement: statement.fetchmany([[]])),
    "cursor": prepared(lambda statement: drain(statement.cursor())),
}
# `explain` rolls back what it runs.
ASYNCPG_OTHERS = """acquire add_listener add_log_listener add_query_logger add_termination_listener close
copy_from_table expire_connections explain get_attributes get_idle_size get_init_size get_max_size get_min_size get_name
get_parameters get_query get_reset_query get_server_pid get_server_version get_settings get_size get_statusmsg is_closed
is_closing is_in_transaction prepare query_logger release reload_schema_state remove_listener remove_log_listener
remove_query_logger remove_termination_listener reset reset_type_codec set_builtin_type_codec set_connect_args
set_type_codec terminate transaction"""


def assert_known(classes, writers, others):
    found = {name for one in classes for name, _ in inspect.getmembers(one, inspect.isroutine) if name[0] != "_"}
    unknown = found - writers.keys() - set(others.split())
    assert not unknown, f"unknown methods: {unknown}"


assert_known([asyncpg.Connection, asyncpg.Pool], ASYNCPG, ASYNCPG_OTHERS)
assert_known([PreparedStatement], STATEMENTS, ASYNCPG_OTHERS)
assert_known(
    [one for name, one in vars(psycopg).items() if name.endswith(("Connection", "Cursor"))], PSYCOPG, PSYCOPG_OTHERS
)

WRITERS = [
    *(("asyncpg", writer) for writer in (*ASYNCPG.values(), *STATEMENTS.values())),
    *((pool, writer) for pool in ("psycopg", "psycopg_async") for writer in PSYCOPG.values()),
]


async def write(pools, number):
    """Three numbers in a row use one method: outside a transaction, with a commit, and with a rollback."""
    name, writer = WRITERS[number // 3 % len(WRITERS)]
    pool = getattr(pools, name)

    async def run():
        async with contextlib.AsyncExitStack() as stack:
            await finish(writer(await enter(stack, pool.acquire() if name == "asyncpg" else pool.connection()), number))

    await (asyncio.to_thread(asyncio.run, run()) if name == "psycopg" else run())
