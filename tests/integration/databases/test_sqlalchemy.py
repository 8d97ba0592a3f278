"""The outbox for SQLAlchemy, with sessions and connections that are synchronous or not."""

from contextlib import nullcontext, suppress
from types import SimpleNamespace
from unittest.mock import call

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, scoped_session, sessionmaker

from millpond.errors import InvalidConfig
from millpond.sqlalchemy import add_outbox
from millpond.tasks import App, JobFailed, current
from tests.integration.databases import project  # noqa: F401 - it chooses the port of PostgreSQL
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until, until


@pytest.fixture
def url(postgres, name):
    postgres.query(f"CREATE SCHEMA {name}")
    return postgres.url.replace("postgresql:", "postgresql+psycopg:") + f"?options=-csearch_path%3D{name}"


def program(name, engine, ran=None):
    app, metadata, ran = App(name, timeout=WAIT_SECONDS), sa.MetaData(), [] if ran is None else ran

    @app.task
    def note(text: str) -> str:
        ran.append(text)
        return text

    return SimpleNamespace(
        app=app, engine=engine, table=add_outbox(app, engine, metadata), note=note, ran=ran
    )


@pytest.fixture
def shop(request, name, url, tmp_path):
    is_sqlite = getattr(request, "param", "") == "sqlite"
    made = program(name, sa.create_engine(f"sqlite:///{tmp_path}/shop.db" if is_sqlite else url))
    made.table.metadata.create_all(made.engine)
    yield made
    made.app.close()
    made.engine.dispose()


@pytest.fixture
async def async_shop(name, url):
    made = program(name, create_async_engine(url))
    async with made.engine.begin() as connection:
        await connection.run_sync(made.table.metadata.create_all)
    yield made
    made.app.close()
    await made.engine.dispose()


def rows(shop):
    with shop.engine.connect() as connection:
        return connection.execute(shop.table.select()).all()


@pytest.mark.parametrize(
    "make", [Session, sa.Engine.connect, lambda engine: scoped_session(sessionmaker(engine))]
)
@pytest.mark.gate
def test_jobs_follow_commits_rollbacks_and_savepoints(shop, make, millpond_tasks):
    session = make(shop.engine)
    later = shop.note.using(outbox=session)
    later.enqueue("rolled back")
    session.rollback()
    later.enqueue("committed")
    with suppress(KeyError), session.begin_nested():
        later.enqueue("in a savepoint")
        raise KeyError
    assert millpond_tasks.enqueued(shop.note) == []
    session.commit()
    session.close()
    assert millpond_tasks.enqueued(shop.note) == [call("committed")]


@pytest.mark.parametrize("shop", ["postgresql", "sqlite"], indirect=True)
def test_several_workers_run_each_job_once_behind_a_row_that_cannot_be_read(shop, name, cluster):
    other = program(name, shop.engine, shop.ran)
    with working(shop.app), working(other.app):
        with Session(shop.engine) as session, session.begin():
            session.execute(shop.table.insert().values(app=name, job_id="poison", job=b"?"))
            batch = shop.note.using(outbox=session).enqueue_many([(str(number),) for number in range(300)])
        results = batch.results(WAIT_SECONDS)
        block_until(lambda: [(row.job_id, bool(row.error)) for row in rows(shop)] == [("poison", True)])
    other.app.close()
    assert sorted(shop.ran) == sorted(results)


def test_a_relay_outlasts_postgresql_and_the_cluster(shop, postgres, away):
    def enqueue(text):
        with shop.engine.begin() as connection:
            return shop.note.using(outbox=connection).enqueue(text)

    with away(shop.app):
        first = enqueue("while the cluster was away")
    with working(shop.app):
        assert first.result(WAIT_SECONDS)
        block_until(lambda: not rows(shop))
        with postgres.stopped():
            pass
        with suppress(sa.exc.OperationalError):  # this tells the pool, unless the relay has
            rows(shop)
        assert enqueue("after a restart").result(WAIT_SECONDS)
    assert len(shop.ran) == 2


async def test_an_asynchronous_session_stores_jobs_and_an_asynchronous_engine_relays_them(
    async_shop, cluster
):
    shop = async_shop
    async with shop.app.running(), AsyncSession(shop.engine) as session:
        later = shop.note.using(outbox=session)
        await later.aenqueue("rolled back")
        await session.rollback()
        job = await later.aenqueue("committed")
        async with session.begin_nested() as savepoint:
            await later.aenqueue_many([("in a savepoint",)])
            await savepoint.rollback()
        await session.commit()
        assert await job.aresult(WAIT_SECONDS) == "committed"

        async def is_empty():
            return (await session.execute(shop.table.select())).first() is None

        await until(is_empty)
        with pytest.raises(InvalidConfig, match="aenqueue"):
            later.enqueue("not awaited")
    assert shop.ran == ["committed"]


async def test_an_asynchronous_outbox_is_drained_in_tests(async_shop, millpond_tasks):
    async with async_shop.engine.begin() as connection:
        await async_shop.note.using(outbox=connection).aenqueue("ann")
    assert [job.result for job in (await millpond_tasks.adrain()).done] == ["ann"]


def test_what_no_worker_would_relay_is_refused(shop, name):
    def plain() -> None:
        """It never runs."""

    with Session(shop.engine) as session:
        with pytest.raises(InvalidConfig, match="add_outbox"):
            App(name).task(plain).using(outbox=session)
        with pytest.raises(InvalidConfig, match="use outbox="):
            shop.note.using(after_commit=session)
        with pytest.raises(InvalidConfig, match="must be an Engine"):
            add_outbox(shop.app, session, sa.MetaData())
    with pytest.raises(InvalidConfig, match="which has a transaction"):
        shop.note.using(outbox=shop.engine)


@pytest.fixture
def two(shop, url, name):
    """The shop, and a second database that has orders and an outbox in another schema."""

    class Base(DeclarativeBase):
        metadata = sa.MetaData(schema=f"{name}_orders")

    class Order(Base):
        __tablename__ = "orders"
        id = sa.Column(sa.Integer, primary_key=True)

    engine = sa.create_engine(sa.make_url(url).set(database="other"))
    table = add_outbox(shop.app, engine, Base.metadata)
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(Base.metadata.schema))
        Base.metadata.create_all(connection)
    yield SimpleNamespace(engine=engine, table=table, Base=Base, Order=Order)
    engine.dispose()


def routing(choose):
    return type(
        "Routing", (Session,), {"get_bind": lambda _, mapper=None, clause=None: choose(mapper, clause)}
    )()


@pytest.mark.parametrize(
    "make",
    [
        lambda _, two: Session(two.engine),
        lambda _, two: Session(binds={two.Base: two.engine}),
        lambda replica, two: routing(
            lambda _, clause: replica if isinstance(clause, sa.Select) else two.engine
        ),
    ],
)
def test_a_job_goes_to_the_one_database_that_its_session_writes_to(shop, two, make):
    with make(shop.engine, two) as session, session.begin():
        session.add(two.Order())
        shop.note.using(outbox=session).enqueue("ann")
    assert (len(rows(shop)), len(rows(two))) == (0, 1)


@pytest.mark.parametrize(
    "make",
    [
        lambda shop, two: Session(shop.engine, binds={two.Base: two.engine}),
        lambda shop, two: Session(binds={shop.table: shop.engine, two.Base: two.engine}),
        lambda shop, two: routing(lambda mapper, _: shop.engine if mapper is None else two.engine),
    ],
)
def test_a_session_over_two_databases_has_to_name_the_connection(shop, two, make):
    with make(shop, two) as session:
        for end in (session.rollback, session.commit):
            session.add(two.Order())
            with pytest.raises(InvalidConfig, match=r"session\.connection"):
                shop.note.using(outbox=session).enqueue("refused")
            shop.note.using(outbox=session.connection(bind_arguments={"mapper": two.Order})).enqueue("ann")
            end()
    assert (len(rows(shop)), len(rows(two))) == (0, 1)


def test_a_session_that_commits_in_two_phases_may_have_two_databases(shop, two):
    with Session(shop.engine, binds={two.Base: two.engine}, twophase=True) as session, session.begin():
        session.add(two.Order())
        shop.note.using(outbox=session).enqueue("ann")
    assert len(rows(shop) + rows(two)) == 1


def test_a_database_without_an_outbox_is_rejected(shop):
    other = sa.create_engine("sqlite://")
    orders = sa.Table("orders", sa.MetaData())
    for session in (Session(other), Session(shop.engine, binds={orders: other})):
        with session, pytest.raises(InvalidConfig):
            shop.note.using(outbox=session).enqueue("ann")
    other.dispose()
    assert rows(shop) == []


def test_a_transaction_may_be_in_a_step_but_not_around_one(shop, millpond_tasks):
    def write(session):
        shop.note.using(outbox=session).enqueue("ann")
        session.commit()

    @shop.app.task
    def order(is_around: bool) -> None:
        with Session(shop.engine) as session, session.begin() if is_around else nullcontext():
            current().step("write", write, session)

    order.enqueue(False).result()
    with pytest.raises(JobFailed, match="transaction"):
        order.enqueue(True).result()
    millpond_tasks.drain()
    assert shop.ran == ["ann"]


def test_rows_that_a_routing_session_has_flushed_to_another_database_count(shop, two):
    with routing(lambda mapper, _: shop.engine if mapper is None else two.engine) as session:
        session.add(two.Order())
        session.flush()
        session.expunge_all()
        with pytest.raises(InvalidConfig, match=r"session\.connection"):
            shop.note.using(outbox=session).enqueue("refused")


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_a_row_with_an_order_does_not_overtake_one_that_another_relay_has_taken(shop, millpond_cluster):
    ordered = shop.app.task(name="ordered", order="all")(shop.note.function)
    with shop.engine.begin() as connection:
        *_, last = [ordered.using(outbox=connection).enqueue(text) for text in "abc"]
    assert len(shop.app.outboxes[0].take(0, 1 << 62, 2)) == 2
    with working(shop.app):
        last.result(WAIT_SECONDS)
    assert shop.ran == ["a", "b", "c"]
