"""The body of each revision."""

import sqlalchemy as sa
from alembic import op


def add_note():
    op.add_column("purchase", sa.Column("note", sa.String(100)))


def add_tier():
    op.add_column("customer", sa.Column("tier", sa.Integer, nullable=False, server_default="0"))


def index_state():
    op.create_index("by_state", "purchase", ["state"])


def widen():
    op.alter_column("customer", "name", type_=sa.String(100))
    op.alter_column("purchase", "amount", type_=sa.BigInteger, existing_nullable=False)


def add_total():
    op.add_column("purchase", sa.Column("total", sa.BigInteger))
    op.execute("UPDATE purchase SET total = amount * 100 WHERE total IS NULL")


def reference_customer():
    op.create_foreign_key("of_customer", "purchase", "customer", ["customer_id"], ["id"])


def add_profile():
    customer = sa.Column("customer_id", sa.BigInteger, sa.ForeignKey("customer.id"), primary_key=True)
    op.create_table("profile", customer)
    op.execute("INSERT INTO profile (customer_id) SELECT id FROM customer")


def make_email_unique():
    with op.get_context().autocommit_block():
        op.create_index("one_email", "customer", ["email"], unique=True, postgresql_concurrently=True)


def rename_and_check():
    op.alter_column("customer", "fax", new_column_name="phone", existing_type=sa.String(20))
    op.create_check_constraint("paid", "purchase", "amount >= 0")


def drop_legacy():
    op.drop_column("purchase", "legacy")


ALL = [
    add_note,
    add_tier,
    index_state,
    widen,
    add_total,
    reference_customer,
    add_profile,
    make_email_unique,
    rename_and_check,
    drop_legacy,
]
