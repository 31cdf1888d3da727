"""Research studies that nothing else depends on: reward over-optimisation and weak-to-strong generalisation."""

import preftune.methods  # noqa: F401 - imported first, because it loads the methods of this package
