"""A row of SQLModel arrives with its values, as a copy that is in no session."""

from datetime import date

import pytest
from pydantic import BaseModel
from sqlalchemy import inspect
from sqlalchemy.exc import IntegrityError
from sqlmodel import Field, Relationship, Session, SQLModel, create_engine

from converge.app import App
from converge.extensions.storage.memory import MemoryStore


class Team(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    name: str
    players: list[Player] = Relationship(back_populates="team")


class Player(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    name: str
    born: date | None = None
    team_id: int | None = Field(default=None, foreign_key="team.id")
    team: Team | None = Relationship(back_populates="players")


class Transfer(BaseModel):
    players: list[Player]


@pytest.fixture
def engine():
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine):
    with Session(engine) as session:
        yield session


@pytest.fixture
def committed(session):
    player = Player(name="Ann", born=date(2000, 1, 2), team=Team(name="Reds"))
    session.add(player)
    session.commit()
    return player


def through_a_task(hint, value):
    app = App(MemoryStore())

    async def echo(value):
        return value

    echo.__annotations__ = {"value": hint, "return": hint}
    return app.run(app.task(echo).submit(value))


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_committed_row_has_its_values_and_no_session(committed, is_nested):
    if is_nested:
        [arrived] = through_a_task(Transfer, Transfer(players=[committed])).players
    else:
        arrived = through_a_task(Player, committed)
    assert (arrived.id, arrived.name, arrived.born, inspect(arrived).session) == (1, "Ann", date(2000, 1, 2), None)


def test_a_copy_can_be_changed_and_merged_but_not_added_again(engine, session, committed):
    arrived = through_a_task(Player, committed)
    session.close()
    arrived.name = "Anna"
    with Session(engine) as other:
        other.merge(arrived)
        other.commit()
        assert (other.get(Player, 1).name, other.get(Player, 1).team.name) == ("Anna", "Reds")
    with Session(engine) as other:
        other.add(arrived)
        with pytest.raises(IntegrityError):
            other.commit()


def test_a_row_that_was_never_saved_can_be_added(session):
    session.add(through_a_task(Player, Player(name="Bob")))
    session.commit()
    assert session.get(Player, 1).name == "Bob"


def test_a_related_row_that_was_loaded_comes_along(committed):
    assert committed.team is not None  # loads it, with its own columns still expired
    assert through_a_task(Player, committed).team.name == "Reds"


def test_a_row_that_cannot_be_read_is_refused(session, committed):
    team = session.get(Team, 1)
    assert len(team.players) == 1
    with pytest.raises(TypeError, match=r"Team\.players is a list of related rows; pass the id"):
        through_a_task(Team, team)
    session.commit()
    session.close()
    with pytest.raises(TypeError, match=r"Player\.born has expired; refresh the row"):
        through_a_task(Player, committed)
