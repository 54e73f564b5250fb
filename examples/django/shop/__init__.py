"""A ticket shop in Django, on PostgreSQL."""
