"""Ten migrations by Django. See ../README.md for the arguments."""

import sys

import django
import pymysql
from django.conf import settings
from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import connection, migrations, models
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ProjectState

family, port, user, password = sys.argv[1:]
is_postgres = family == "postgres"
pymysql.version_info = (2, 2, 7, "final", 0)
pymysql.install_as_MySQLdb()
database = {"NAME": "shop", "HOST": "127.0.0.1", "PORT": port, "USER": user, "PASSWORD": password}
if is_postgres:
    database["OPTIONS"] = {"options": "-c search_path=shop"}
engine = "postgresql" if is_postgres else "mysql"
settings.configure(DATABASES={"default": {"ENGINE": f"django.db.backends.{engine}", **database}})
django.setup()


def key():
    return "id", models.BigIntegerField(primary_key=True)


def text(length):
    return models.CharField(max_length=length, null=True)


def fill_totals(apps, _):
    apps.get_model("shop", "Purchase").objects.update(total=models.F("amount") * 100)


EXISTING = [
    migrations.CreateModel(
        "Customer",
        [key(), ("name", text(40)), ("email", text(40)), ("fax", text(20)), ("spent", models.IntegerField())],
        options={"db_table": "customer"},
    ),
    migrations.CreateModel(
        "Purchase",
        [
            key(),
            ("customer", models.BigIntegerField(db_column="customer_id")),
            ("amount", models.IntegerField()),
            ("state", text(10)),
            ("legacy", text(10)),
        ],
        options={"db_table": "purchase"},
    ),
]
add_index = AddIndexConcurrently if is_postgres else migrations.AddIndex
CHANGES = [
    [migrations.AddField("purchase", "note", text(100))],
    [
        migrations.AddField("customer", "tier", models.IntegerField(db_default=0)),
        migrations.AddField("customer", "points", models.IntegerField(default=0, null=True)),
    ],
    [add_index("purchase", models.Index(fields=["state"], name="by_state"))],
    [
        migrations.AlterField("customer", "name", text(100)),
        migrations.AlterField("purchase", "amount", models.BigIntegerField()),
    ],
    [migrations.AddField("purchase", "total", models.BigIntegerField(null=True)), migrations.RunPython(fill_totals)],
    [migrations.AlterField("purchase", "customer", models.ForeignKey("shop.Customer", models.PROTECT))],
    [
        migrations.CreateModel(
            "Profile",
            [("customer", models.OneToOneField("shop.Customer", models.CASCADE, primary_key=True))],
            options={"db_table": "profile"},
        )
    ],
    [migrations.RunSQL("INSERT INTO profile (customer_id) SELECT id FROM customer")],
    [migrations.AddConstraint("customer", models.UniqueConstraint(fields=["email"], name="one_email"))],
    [
        migrations.RenameField("customer", "fax", "phone"),
        migrations.AddConstraint("purchase", models.CheckConstraint(condition=models.Q(amount__gte=0), name="paid")),
    ],
    [migrations.RemoveField("purchase", "legacy")],
]

executor, state = MigrationExecutor(connection), ProjectState()
for operation in EXISTING:
    operation.state_forwards("shop", state)
for number, operations in enumerate(CHANGES, 1):
    migration = migrations.Migration(f"{number:04}", "shop")
    migration.operations = operations
    migration.atomic = not isinstance(operations[0], AddIndexConcurrently)
    state = executor.apply_migration(state, migration)
