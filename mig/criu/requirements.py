"""What our code needs of a CRIU beside a kernel that suits it: found out by trying, not from its version."""

from __future__ import annotations

from mig.criu import layout, options
from mig.criu.log import CriuError
from mig.inspect.against.objects import CARRIED


def problem() -> str:
    """Why the CRIU that is installed is too old for us; "" when it is not.

    It has to understand our requests, and to know every object that may be open in a process which we say can move.
    """
    try:
        options.dump(1, 0, "/", ["one"]).SerializeToString()
        options.restore(0, lazy=True).opts.inherit_fd.add(key="one", fd=0)
        for kind in sorted(CARRIED):
            layout.image(kind.strip("[]"))
    except ImportError as e:
        return f"it does not know {e.name.rpartition('.')[2].removesuffix('_pb2')}" if e.name else str(e)
    except (AttributeError, TypeError, ValueError) as e:
        return f"it does not understand our requests: {e}"
    except CriuError as e:
        return e.message
    return ""
