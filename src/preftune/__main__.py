"""Entry point of the `preftune` command and of `python -m preftune`."""

import sys

from preftune.cli.common.preload import preload_allocator, set_up_pytorch
from preftune.errors import EXIT_SIGINT
from preftune.utils.signals import unblock_sigint


def main() -> None:
    """Run the command line. Preloading may restart the process, so it happens before the commands are imported."""
    try:
        unblock_sigint()
        set_up_pytorch()
        preload_allocator()
        from preftune.cli.main import run

        sys.exit(run())
    except KeyboardInterrupt:
        sys.exit(EXIT_SIGINT)


if __name__ == "__main__":
    main()
