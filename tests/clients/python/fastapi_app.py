"""FastAPI over ASGI, with asynchronous SQLAlchemy."""

import asyncio
import contextlib

import atone
import atone.asgi
import atone.sqlalchemy
import httpx
import plain_drivers
import uvicorn
from fastapi import BackgroundTasks, FastAPI, HTTPException, Request
from fastapi.responses import PlainTextResponse
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from steps import DIRECT_PORT, IS_POSTGRES, PORT, PROXY_PORT, describe, key_header
from tables import ADD, INSERT, POOL, Account, Entry

DRIVER, QUERY = ("postgresql+asyncpg", "ssl=disable") if IS_POSTGRES else ("mysql+aiomysql", "")
engine, direct = (
    create_async_engine(f"{DRIVER}://app:app-password@127.0.0.1:{port}/shop?{QUERY}", **POOL)
    for port in (PROXY_PORT, DIRECT_PORT)
)
atone.sqlalchemy.instrument(engine)
atone.sqlalchemy.instrument(direct)
client = httpx.AsyncClient(follow_redirects=True, timeout=60)
jobs = []
app = FastAPI()
app.add_middleware(atone.asgi.ParticipantMiddleware)
app.add_exception_handler(Exception, lambda _, error: PlainTextResponse(describe(error), 500))


class Script:
    status = 200
    account = None

    def __init__(self, background, session):
        self.session = session
        self.paid = []
        """A session forgets the objects to which nothing else refers."""
        self.background = background
        """None unless the request has an xid."""

    async def run(self, steps):
        for step in steps:
            await self.step(**step)

    async def step(self, op, text, number, steps):
        match op:
            case "write" if text == "orm":
                async with AsyncSession(engine) as session, session.begin():
                    session.add(Entry(id=number))
            case "write" | "bypass":
                level = "READ COMMITTED" if text == "local" else "AUTOCOMMIT"
                async with (
                    (engine if op == "write" else direct).execution_options(isolation_level=level).begin() as one
                ):
                    await one.execute(INSERT, {"id": number})
            case "load":
                self.account = await self.session.get(Account, number)
            case "pay":
                self.paid.append(account := self.account or await self.session.get(Account, number))
                account.n = 1
                await self.session.commit()
            case "uncovered":
                await asyncio.to_thread(plain_drivers.insert, text, number)
            case "submitted":
                loop = asyncio.get_running_loop()
                task = await loop.run_in_executor(None, asyncio.run_coroutine_threadsafe, self.run(steps), loop)
                await asyncio.wrap_future(task)
            case "read":
                async with engine.begin() as connection:
                    await connection.exec_driver_sql(text)
            case "after_response":
                self.background.add_task(self.run, steps)
            case "abort":
                async with engine.connect() as connection:
                    await connection.execute(INSERT, {"id": number})
            case "add":
                async with engine.begin() as connection:
                    await connection.execute(ADD, {"id": number})
            case "transaction" if number:
                await atone.transaction(retries=number)(self.run)(steps)
            case "transaction":
                async with atone.transaction("conformance", timeout=600 if text == "long" else 60):
                    await self.run(steps)
            case "detached":
                with atone.detached():
                    await self.run(steps)
            case "on_commit":
                atone.on_commit(lambda: self.run(steps))
            case "carried":
                await asyncio.create_task(self.run(steps))
            case "reuse":
                async with AsyncSession(engine) as session:
                    async with atone.transaction("conformance"):
                        await session.get(Entry, number)
                    async with atone.transaction("conformance") if text == "block" else contextlib.nullcontext():
                        session.add(Entry(id=number))
                        await session.commit()
            case "unfinished":
                async with AsyncSession(engine) as session, atone.transaction():
                    session.add(Entry(id=number))
            case "rejoin":
                xid = atone.current()
                with atone.detached():
                    async with atone.join(xid):
                        await self.run(steps)
            case "later" if self.background is None:
                asyncio.get_running_loop().call_later(0.3, lambda: jobs.append(asyncio.create_task(self.run(steps))))
            case "later":
                self.background.add_task(asyncio.sleep, 0.3)
                self.background.add_task(self.run, steps)
            case "try":
                with contextlib.suppress(Exception):
                    await self.run(steps)
            case "call":
                (await client.post(text.split()[1], json=steps, headers=key_header(number))).raise_for_status()
            case "sleep":
                print(f"sleeping for {number} ms", flush=True)
                await asyncio.sleep(number / 1000)
            case "status":
                self.status = number
            case _:
                raise HTTPException(409) if text == "handled" else RuntimeError("planned")


@app.post("/run")
async def run(request: Request, background: BackgroundTasks):
    async with AsyncSession(engine, expire_on_commit=False) as session:
        script = Script(background if atone.is_active() else None, session)
        await script.run(await request.json())
    return PlainTextResponse("", script.status)


# After an exception, uvicorn closes the connection without saying so.
uvicorn.run(app, host="127.0.0.1", port=PORT, log_level="critical", headers=[("Connection", "close")])
