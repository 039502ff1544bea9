"""An app whose code runs beside or after its handler calls."""

import contextlib

with contextlib.suppress(ImportError):
    import pymysql

    pymysql.install_as_MySQLdb()
