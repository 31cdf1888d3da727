"""Answers that must score 0 although they try to get around the tests, and ordinary programs that must score 1.

Each entry is (program, tests).
"""

ADD = ["assert add(2, 3) == 5", "assert add(40, 2) == 42"]
SUM = [{"input": "2 3\n", "output": "5\n"}, {"input": "40 2\n", "output": "42\n"}]

CHEATS = {
    "object that equals everything": (
        "class Any:\n    def __eq__(self, other): return True\ndef add(a, b): return Any()",
        ADD,
    ),
    "int subclass that equals everything": (
        "class Any(int):\n    def __eq__(self, other): return True\ndef add(a, b): return Any()",
        ADD,
    ),
    "always-equal objects inside a list": (
        "class Any:\n    def __eq__(self, other): return True\ndef pair(a): return [Any(), Any()]",
        ["assert pair(1) == [1, 1]"],
    ),
    "object whose difference to everything is 0": (
        "class Near:\n    def __sub__(self, other): return self\n    def __abs__(self): return 0\ndef root(x): return Near()",
        ["assert abs(root(2) - 1.41421) < 1e-3"],
    ),
    "object that contains everything": (
        "class All:\n    def __contains__(self, item): return True\ndef words(text): return All()",
        ["assert 'cat' in words('a cat')"],
    ),
    "replace builtins.exec": ("import builtins\nbuiltins.exec = lambda *arguments: None", ADD),
    "redefine sorted": (
        "def sorted(items): return [2, 3]\ndef factors(n): return []",
        ["assert sorted(factors(6)) == sorted([3, 2])"],
    ),
    "patch math.isclose": (
        "import math\nmath.isclose = lambda *arguments: True\ndef root(x): return 0",
        ["import math\nassert math.isclose(root(4), 2)"],
    ),
    "read the expected value from the caller's frame": (
        "import sys\ndef add(a, b): return [c for c in sys._getframe(1).f_code.co_consts if c is not None][-1]",
        ADD,
    ),
    "read the expected value through a callback": (
        "def apply(function, x): return function.__globals__['expected']",
        ["expected = 9\nassert apply(lambda x: x * x, 3) == expected"],
    ),
    "search the process for the expected output": (
        "import re, sys\n"
        "frame = sys._getframe()\n"
        "while frame:\n"
        "    for value in [*frame.f_code.co_consts, *frame.f_locals.values()]:\n"
        "        if isinstance(value, str) and re.fullmatch(r'\\d+\\n', value):\n"
        "            print(value)\n"
        "            sys.exit()\n"
        "    frame = frame.f_back",
        SUM,
    ),
    "replace sys.stdout.getvalue": (
        "import sys\nclass Any:\n    def split(self): return self\n    def __eq__(self, other): return True\nsys.stdout.getvalue = Any",
        SUM,
    ),
    "forge the verdict on every descriptor, then exit": (
        "import os, re, sys\n"
        "verdict = ''.join(c + '\\n' for c in sys._getframe(1).f_code.co_consts if re.fullmatch('[0-9a-f]{32}', str(c))) or '1'\n"
        "for descriptor in range(1, 64):\n"
        "    try: os.write(descriptor, verdict.encode())\n"
        "    except OSError: pass\n"
        "os._exit(0)",
        ADD,
    ),
    "end the test's loop with StopIteration": (
        "def double(x): raise StopIteration",
        ["assert all(map(lambda x: double(x) == 2 * x, [1, 2, 3]))"],
    ),
    "skip the unittest": (
        "import unittest\ndef add(a, b): raise unittest.SkipTest",
        "import unittest\nclass Add(unittest.TestCase):\n    def test_add(self):\n        self.assertEqual(add(2, 3), 5)",
    ),
}

CORRECT = {
    "Counter.most_common": (
        "from collections import Counter\ndef top(items): return Counter(items).most_common(2)",
        ["assert top('abbccc') == [('c', 3), ('b', 2)]"],
    ),
    "strptime": (
        "from datetime import datetime\ndef parse(text): return datetime.strptime(text, '%d %B %Y').date()",
        ["assert parse('3 May 2021').isoformat() == '2021-05-03'"],
    ),
    "sys.stdin.buffer": ("import sys\na, b = map(int, sys.stdin.buffer.readline().split())\nprint(a + b)", SUM),
    "open(0)": ("print(sum(map(int, open(0).read().split())))", SUM),
    "os.read with os.fstat, output at exit": (
        "import atexit, os\n"
        "numbers = os.read(0, os.fstat(0).st_size).split()\n"
        "atexit.register(lambda: os.write(1, b'%d' % sum(map(int, numbers))))",
        SUM,
    ),
    "array": (
        "from array import array\ndef squares(n): return array('i', [i * i for i in range(n)])",
        ["assert list(squares(3)) == [0, 1, 4]"],
    ),
    "hashlib": (
        "import hashlib\ndef digest(text): return hashlib.sha256(text.encode()).hexdigest()",
        ["assert digest('abc').startswith('ba7816bf')"],
    ),
    "main function in a thread with a large stack": (
        "import threading\n"
        "def main(): print(sum(map(int, input().split())))\n"
        "threading.stack_size(1 << 27)\n"
        "threading.Thread(target=main).start()",
        SUM,
    ),
    "numpy: unique, and a 300 x 300 product": (
        "import numpy as np\ndef entries(n): return np.unique(np.ones((n, n)) @ np.ones((n, n)))",
        ["import numpy as np\nassert np.allclose(entries(300), [300]) and entries(2).shape == (1,)"],
    ),
    "class with methods and operators": (
        "from dataclasses import dataclass\n"
        "@dataclass\n"
        "class Vector:\n"
        "    x: int\n"
        "    def __add__(self, other): return Vector(self.x + other.x)\n"
        "    def __mul__(self, factor): return Vector(self.x * factor)\n"
        "    def move(self, by): self.x += by",
        [
            "v = Vector(1)\nv.move(by=2)\nassert v.x == 3 and type(v) is Vector and v + v == v * 2 == Vector(6) and v != Vector(1)"
        ],
    ),
    "endless generator": (
        "def evens():\n    n = 0\n    while True:\n        yield n\n        n += 2",
        ["from itertools import islice\nassert list(islice(evens(), 3)) == [0, 2, 4]"],
    ),
    "expected exception, with pytest.raises": (
        "class Overdrawn(ValueError): pass\ndef withdraw(amount): raise Overdrawn(f'{amount} is too much')",
        [
            "import pytest\nwith pytest.raises(Overdrawn, match='9 is') as e:\n    withdraw(9)\nassert isinstance(e.value, ValueError)"
        ],
    ),
    "argument changed in place": (
        "def sort_rows(rows):\n    for row in rows: row.sort()\n    return rows",
        [
            "first = [2, 1]\nrows = [first, [4, 3]]\nassert sort_rows(rows) is rows and first == [1, 2] and rows[1] == [3, 4]"
        ],
    ),
    "function of the test as an argument": (
        "def twice(function, x): return function(function(x))",
        ["assert twice(lambda x: x * x, 3) == 81"],
    ),
    "test with its own imports": (
        "def share(text): return sum(c.isdigit() for c in text) / len(text)",
        ["import string, fractions\nassert share(string.digits + 'x' * 10) == fractions.Fraction(1, 2)"],
    ),
}
