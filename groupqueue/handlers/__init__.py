"""Declare handlers, and look them up by topic."""

from groupqueue.handlers.base import Handler as Handler
from groupqueue.handlers.decorator import handler as handler
from groupqueue.handlers.lookup import exhausts_on_first_crash as exhausts_on_first_crash
from groupqueue.handlers.lookup import find_by_name as find_by_name
from groupqueue.handlers.lookup import get_handler as get_handler
from groupqueue.handlers.lookup import registered as registered
