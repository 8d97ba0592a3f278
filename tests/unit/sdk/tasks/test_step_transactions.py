"""A step must not leave its writes in a SQLAlchemy transaction that the body has begun."""

import pytest

from millpond.tasks import App, JobFailed, current

sa = pytest.importorskip("sqlalchemy")  # the environments for other Python versions lack it
orm = pytest.importorskip("sqlalchemy.orm")


class Base(orm.DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    note: orm.Mapped[str] = orm.mapped_column(default="")


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/db")
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Row).values(id=1))
    yield engine
    engine.dispose()


def count(owner):
    return owner.scalar(sa.select(sa.func.count(Row.id)))


def insert(owner):
    owner.execute(sa.insert(Row).values(id=2))


def assert_is_rejected(job):
    with pytest.raises(JobFailed):
        job.result()
    assert job.info().errors[-1].type == "InvalidRequest"
    assert [step for step in job.info().steps if step.state == "done"] == []


@pytest.mark.parametrize("begin", [orm.Session.begin, count])
@pytest.mark.parametrize(
    "write",
    [
        insert,
        lambda session: session.add(Row(id=2)),
        lambda session: setattr(session.get(Row, 1), "note", "paid"),
        lambda session: session.execute(sa.text("delete from rows")).close(),
    ],
)
def test_a_write_through_a_captured_session_fails_the_job(app, engine, begin, write):
    @app.task
    def body():
        with orm.Session(engine) as session:
            begin(session)
            current().step("write", lambda: write(session))
            session.commit()

    assert_is_rejected(body.enqueue())


def test_a_write_through_a_captured_connection_in_another_thread_fails_the_job(app, engine):
    @app.task
    async def body():
        with engine.begin() as connection:
            await current().astep("write", lambda: insert(connection))

    assert_is_rejected(body.enqueue())


@pytest.mark.parametrize("is_joined", [False, True])
def test_a_step_may_read_in_the_bodys_transaction_and_may_commit_it(app, engine, is_joined):
    """A joined session is that of a test which rolls everything back."""
    with engine.connect() as outer:
        outer.begin()

        @app.task
        def body():
            with orm.Session(outer if is_joined else engine) as session:
                session.get(Row, 1)
                before = current().step("read", lambda: count(session))
                current().step("write", lambda: insert(session) or session.commit())
                current().sleep("wait", 1)
                return before, count(session)

        assert body.enqueue().result() == (1, 2)


def test_a_step_may_write_with_autocommit(app, engine):
    @app.task
    def body():
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            count(connection)
            current().step("write", lambda: insert(connection))
            return count(connection)

    assert body.enqueue().result() == 2
