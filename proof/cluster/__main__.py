"""Entry point for `python -m proof.cluster`."""

import sys

from proof.cluster.run import main

if __name__ == "__main__":
    sys.exit(main())
