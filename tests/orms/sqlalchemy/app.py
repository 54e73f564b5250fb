"""Ordinary operations of SQLAlchemy. See ../README.md for the arguments."""

import sys
from decimal import Decimal

from sqlalchemy import (
    JSON,
    Column,
    ForeignKey,
    Numeric,
    String,
    Table,
    create_engine,
    delete,
    event,
    func,
    insert,
    select,
    update,
)
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, joinedload, mapped_column, relationship

mode, family, port, user, password, *xid = sys.argv[1:]
driver = {"postgres": "postgresql+psycopg", "mysql": "mysql+pymysql", "mariadb": "mariadb+pymysql"}[family]
engine = create_engine(f"{driver}://{user}:{password}@127.0.0.1:{port}/shop")


class Base(DeclarativeBase):
    pass


# As in SQLAlchemy's tutorial, it has no key.
post_tag = Table(
    "post_tag",
    Base.metadata,
    Column("post_id", ForeignKey("post.id", ondelete="CASCADE")),
    Column("tag_id", ForeignKey("tag.id")),
)


class Author(Base):
    __tablename__ = "author"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(50), unique=True)
    karma: Mapped[int] = mapped_column(server_default="0")
    posts: Mapped[list["Post"]] = relationship(foreign_keys="Post.author_id", cascade="all", passive_deletes=True)


class Tag(Base):
    __tablename__ = "tag"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(50), unique=True)


class Post(Base):
    __tablename__ = "post"
    id: Mapped[int] = mapped_column(primary_key=True)
    author_id: Mapped[int] = mapped_column(ForeignKey("author.id", ondelete="CASCADE"))
    editor_id: Mapped[int | None] = mapped_column(ForeignKey("author.id", ondelete="SET NULL"))
    title: Mapped[str] = mapped_column(String(50))
    price: Mapped[Decimal] = mapped_column(Numeric(8, 2), default=1)
    extra: Mapped[dict | None] = mapped_column(JSON)
    tags: Mapped[list[Tag]] = relationship(secondary=post_tag, order_by=Tag.id)
    comments: Mapped[list["Comment"]] = relationship(cascade="all, delete-orphan", order_by="Comment.id")


class Comment(Base):
    __tablename__ = "comment"
    id: Mapped[int] = mapped_column(primary_key=True)
    post_id: Mapped[int] = mapped_column(ForeignKey("post.id", ondelete="CASCADE"))
    text: Mapped[str] = mapped_column(String(50))
    version: Mapped[int] = mapped_column(server_default="1")
    __mapper_args__ = {"version_id_col": version}


def setup():
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        tags = [Tag(name=name) for name in "abc"]
        session.add_all(tags)
        for name in ["ann", "bob", "cy", "dee"]:
            posts = [Post(title=f"{name} {n}", tags=tags[:2], comments=[Comment(text="first")]) for n in range(2)]
            session.add(Author(name=name, posts=posts))
        session.flush()
        session.execute(update(Post).where(Post.id > 4).values(editor_id=1))


def post(session, number):
    """A session refers to unchanged objects only weakly, so this keeps the object alive."""
    return session.info.setdefault("post", session.get(Post, number))


def upsert(changes):
    rows = [{"name": "ann", "karma": 7}, {"name": f"new {changes}", "karma": 8}]
    if family != "postgres":
        write = mysql.insert(Author).values(rows)
        return write.on_duplicate_key_update(karma=write.inserted.karma) if changes else write.prefix_with("IGNORE")
    write = postgresql.insert(Author).values(rows)
    if changes:
        return write.on_conflict_do_update(index_elements=["name"], set_={"karma": write.excluded.karma})
    return write.on_conflict_do_nothing()


def savepoint(session):
    session.add(Tag(id=20, name="kept"))
    try:
        with session.begin_nested():
            session.add(Tag(id=21, name="a"))
    except IntegrityError:
        return "rolled back"


def eager_lock(session):
    query = select(Post).options(joinedload(Post.comments)).order_by(Post.id).limit(1).with_for_update(of=Post)
    return len(session.scalars(query).unique().one().comments)


def rows(statement):
    return lambda session: session.execute(statement, execution_options={"synchronize_session": False}).rowcount


by_bob = (Post.author_id == Author.id) & (Author.name == "bob")
posts_of_author = select(func.count()).where(Post.author_id == Author.id).scalar_subquery()
OPERATIONS = {
    "add": lambda s: s.add(Author(name="eve")),
    "add a graph": lambda s: s.add(Author(name="fay", posts=[Post(title="t", comments=[Comment(text="c")])])),
    "add_all": lambda s: s.add_all([Tag(name=name) for name in "def"]),
    "change": lambda s: setattr(s.get(Post, 1), "title", "chänged"),
    "change JSON": lambda s: setattr(s.get(Post, 1), "extra", {"paid": 12.5}),
    "change by an expression": lambda s: setattr(s.get(Post, 2), "price", Post.price + Decimal("0.25")),
    "change a versioned row": lambda s: setattr(s.get(Comment, 1), "text", "edited"),
    "merge": lambda s: s.merge(Tag(id=50, name="fifty")).id,
    "many-to-many append": lambda s: post(s, 1).tags.append(s.get(Tag, 3)),
    "many-to-many remove": lambda s: post(s, 2).tags.pop(0).name,
    "many-to-many replace": lambda s: setattr(s.get(Post, 3), "tags", [s.get(Tag, 3)]),
    "delete an orphan": lambda s: post(s, 4).comments.clear(),
    "bulk insert": lambda s: s.execute(insert(Comment), [{"post_id": 2, "text": text} for text in "xyz"]).close(),
    "bulk update": lambda s: s.execute(update(Author), [{"id": n, "karma": n} for n in (1, 2)]).close(),
    "insert from select": rows(insert(Comment).from_select(["post_id", "text"], select(Post.id, Post.title))),
    "upsert": rows(upsert(True)),
    "insert ignoring conflicts": rows(upsert(False)),
    "update where": rows(update(Post).where(Post.id > 2).values(price=Post.price * 2)),
    "update with a join": rows(update(Post).where(by_bob).values(title=Author.name)),
    "update from a subquery": rows(update(Author).values(karma=posts_of_author)),
    "savepoint": savepoint,
    "lock": lambda s: s.get(Author, 2, with_for_update=True).name,
    "lock with eager loading": eager_lock,
    "delete with a join": rows(delete(Comment).where(Comment.post_id == Post.id, Post.title == "bob")),
    "delete": lambda s: s.delete(s.get(Post, 8)),
    "cascading delete": lambda s: s.delete(s.get(Author, 1)),
}

if mode == "setup":
    setup()
else:

    @event.listens_for(engine, "connect")
    def join(connection, _):
        if xid:
            connection.cursor().execute("SELECT atone_join(%s)", xid)

    for name, operation in OPERATIONS.items():
        try:
            with Session(engine) as session, session.begin():
                result = operation(session)
            print(f"ok {name}: {result}")
        except Exception as error:
            print(f"FAILED {name}: {error!r}")
