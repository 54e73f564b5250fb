"""The wide bench's worker for SQLAlchemy. `tests/src/bench/width/packages.rs` describes its input and output."""

import contextlib
import sys
import time

from sqlalchemy import Engine, create_engine, text

DRIVERS = {"postgres": "postgresql+psycopg", "mysql": "mysql+pymysql"}


class Cancelled(Exception):
    """Makes the package roll back."""


def run_locally(engine: Engine, sql: str, count: int) -> int:
    statement = text(sql.replace("?", ":id"))
    rows = 0
    with engine.begin() as connection:
        for value in range(1, count + 1):
            result = connection.execute(statement, {"id": value})
            rows += len(result.all()) if result.returns_rows else result.rowcount
    return rows


def main() -> None:
    mode, family, port = sys.argv[1:]
    arguments = {"options": "-c search_path=shop"} if family == "postgres" else {}
    engine = create_engine(f"{DRIVERS[family]}://app:app-password@127.0.0.1:{port}/shop", connect_args=arguments)
    if mode == "atone":
        # The import hooks into the drivers, so the plain worker must not have it.
        import atone
        import atone.sqlalchemy

        atone.sqlalchemy.instrument(engine)

    for line in sys.stdin:
        decision, count, sql = line.rstrip("\n").split("\t")
        begun = time.perf_counter_ns()
        block = atone.transaction("bench") if mode == "atone" else contextlib.nullcontext()
        with contextlib.suppress(Cancelled), block:
            rows = run_locally(engine, sql, int(count))
            if decision == "rollback":
                raise Cancelled
        print((time.perf_counter_ns() - begun) // 1000, rows, sep="\t", flush=True)


if __name__ == "__main__":
    main()
