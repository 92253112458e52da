"""Check that the installed CRIU has the RPC fields and image types that we need, by trying them rather than by its version."""

from __future__ import annotations

from mig.criu import layout, options
from mig.criu.log import CriuError
from mig.inspect.against.objects import CARRIED


def problem() -> str:
    """Return why the installed CRIU is too old, or "" if it is not.

    It must understand our requests, and support every kind of descriptor that inspection accepts as movable.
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
