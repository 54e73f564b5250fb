"""Django's part. Add `"atone.django"` to `INSTALLED_APPS`.

A service that joins its callers' transactions also puts `"atone.django.ParticipantMiddleware"` first in `MIDDLEWARE`.
"""

from ._middleware import ParticipantMiddleware

__all__ = ["ParticipantMiddleware"]
