"""An app whose handlers use the database as their messages instruct."""

import contextlib

with contextlib.suppress(ImportError):
    import pymysql

    pymysql.install_as_MySQLdb()
