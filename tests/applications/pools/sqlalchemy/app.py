"""Runs global transactions on SQLAlchemy's pools until the file in STOP exists. Nothing is retried."""

import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor

from sqlalchemy import create_engine

URLS = [
    f"mysql+pymysql://app:app-password@127.0.0.1:{os.environ['MYSQL_PORT']}/shop",
    f"postgresql+psycopg://app:app-password@127.0.0.1:{os.environ['POSTGRES_PORT']}/{os.environ['POSTGRES_DB']}",
]
ENGINES = [create_engine(url, pool_recycle=int(os.environ["LIFETIME_S"])) for url in URLS]


def call(function):
    with ENGINES[0].begin() as connection:
        return connection.exec_driver_sql(f"SELECT {function}").scalar()


def work(row):
    committed = 0
    for request in itertools.count():
        if os.path.exists(os.environ["STOP"]):
            return committed
        xid = call("atone_create('order')")
        for engine in ENGINES:
            with engine.begin() as connection:
                connection.exec_driver_sql(f"UPDATE shop.t SET v = v + 1 WHERE id = {row} /*atone_xid='{xid}'*/")
        if request % 10 == 9:
            assert call(f"atone_rollback('{xid}')") == "rolled_back"
        else:
            assert call(f"atone_commit('{xid}')") == "committed"
            committed += 1
        time.sleep(0.05)


with ThreadPoolExecutor() as pool:
    print("committed", sum(pool.map(work, range(20, 24))))
