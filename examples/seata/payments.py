"""A payment service on PostgreSQL, behind the proxy. It joins the transaction in Seata's TX_XID header."""

import os
from typing import Annotated

import uvicorn
from fastapi import FastAPI, Header, HTTPException
from psycopg_pool import ConnectionPool

port = os.environ.get("POSTGRES_PORT", "15432")
pool = ConnectionPool(f"postgresql://app:app-password@127.0.0.1:{port}/shop", open=True)
app = FastAPI()


@app.post("/payments", status_code=201)
def pay(order: int, item: int, xid: Annotated[str, Header(alias="TX_XID", min_length=1)], card: str = "") -> None:
    with pool.connection() as connection:
        connection.execute("SELECT set_config('atone.xid', %s, true)", [xid])
        connection.execute("INSERT INTO payment (id, item) VALUES (%s, %s)", [order, item])
        connection.execute("UPDATE revenue SET paid = paid + 1 WHERE item = %s", [item])
    # The rows are committed locally by now. The global rollback removes them.
    if card == "declined":
        raise HTTPException(402, "the card was declined")


uvicorn.run(app, host="127.0.0.1", port=int(os.environ.get("PAYMENTS_PORT", "3001")), access_log=False)
