"""User-facing errors, and the exit codes of the command line."""

import errno
from collections.abc import Sequence

from preftune.language import t

EXIT_USER = 2
EXIT_NONFINITE = 3
EXIT_SIGINT = 130
EXIT_SIGTERM = 143


class UserError(Exception):
    """A mistake that the user can correct: printed as one line, exit code 2, never a traceback.

    `what` says what is wrong, `where` the file:line, key or path it concerns, `fix` what to do about it.
    """

    def __init__(self, what: str, *, where: str = "", fix: str = "") -> None:
        self.what, self.where, self.fix = t(what), where, t(fix)
        super().__init__(str(self))

    @property
    def message(self) -> str:
        """The location, problem and fix as one translatable message."""
        line = self.what
        if self.where:
            line = t("{where}: {what}", self.where, line)
        if self.fix:
            line = t("{line:.}. {fix}", line, self.fix)
        return line

    def __str__(self) -> str:
        return " ".join(self.message.split())


class UserErrors(UserError):
    """Several mistakes that were found together. As text it has one line for each."""

    def __init__(self, errors: Sequence[UserError]) -> None:
        self.errors = tuple(errors)
        super().__init__(errors[0].what, where=errors[0].where, fix=errors[0].fix)

    def __str__(self) -> str:
        return "\n".join(map(str, self.errors))


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether `error` is a CPU or GPU out-of-memory (OOM) error. PyTorch raises RuntimeError for both."""
    message = str(error).lower()
    if isinstance(error, MemoryError):
        return True
    return isinstance(error, RuntimeError) and ("allocate memory" in message or "out of memory" in message)


_FIXES_BY_ERRNO = {
    errno.ENOSPC: "Free some disk space and run the same command again.",
    errno.EDQUOT: "Free some of your quota and run the same command again.",
    errno.EFBIG: "Raise the file size limit (ulimit -f) and run the same command again.",
    errno.EACCES: "Check its permissions.",
    errno.EROFS: "Choose another output folder.",
}
_DISK_ERRORS = (errno.ENOSPC, errno.EFBIG, errno.EDQUOT, errno.EROFS)
"""Errors of a full or read-only disk. They are the user's to fix even if they name no file."""


def as_user_error(error: BaseException) -> UserError | None:
    """Convert a memory, disk or file error that the user can fix to a UserError. Return None for any other error."""
    if isinstance(error, OSError) and (error.filename is not None or error.errno in _DISK_ERRORS):
        return UserError(
            error.strerror or str(error), where=str(error.filename or ""), fix=_FIXES_BY_ERRNO.get(error.errno or 0, "")
        )
    if is_out_of_memory(error):
        fix = (
            "Lower tokens_per_microbatch and max_length (when sampling: the KV "
            "cache, cache_gb), or take a smaller model."
        )
        return UserError("out of memory", fix=fix)
    return None


class NonFiniteError(Exception):
    """Training was stopped because too many steps gave non-finite numbers: exit code 3."""
