"""An app whose handlers run the database operations listed in each payload."""

import contextlib

with contextlib.suppress(ImportError):
    import pymysql

    pymysql.install_as_MySQLdb()
