"""Entry point for `python -m proof.commits`."""

import sys

from proof.commits.run import main

if __name__ == "__main__":
    sys.exit(main())
