"""Text files that people write, such as configs and guidelines; how long a text is, and which words say nothing.

Files are UTF-8, or what Windows makes of it.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable
from itertools import islice
from pathlib import Path
from typing import IO

from preftune.errors import UserError
from preftune.language import t

_MARKS = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}
ENCODINGS = {
    "utf-8": "Unicode (UTF-8)",
    "cp1252": "Western European",
    "cp1250": "Central European",
    "gb18030": "Chinese (GBK)",
    "cp1251": "Cyrillic",
    "euc_kr": "Korean",
    "big5": "Chinese (Big5)",
    "shift_jis": "Japanese",
}
"""How text files may be written. Excel saves a CSV file as the computer's language needs it."""
_LATIN, _ASIAN = ("cp1252", "cp1250"), ("gb18030", "euc_kr", "big5", "shift_jis")
_CHUNK = 1 << 16
_LINES = 1000
"""With other characters than ASCII; so many show how a text is written."""
_IDEOGRAPH, _SYLLABLES = (
    r"\u3040-\u30ff\u3400-\u9fff\uf900-\ufaff\U00020000-\U000323af",
    r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff",
)
_WORD = re.compile(
    rf"[{_IDEOGRAPH}]|[{_SYLLABLES}]{{1,4}}|[^\W{_IDEOGRAPH}{_SYLLABLES}](?:[^\s{_IDEOGRAPH}{_SYLLABLES}]*[^\W{_IDEOGRAPH}{_SYLLABLES}])?"
)

FUNCTION_WORDS = frozenset(
    re.findall(
        r"\S+",
        """a an the this that these those there here it its is are was were be been am s re do does did has have had will would
        can could may might must i we you he she they me my your his her their our think believe guess know say let see sure
        so then thus therefore hence also well okay ok hmm hm yes no answer how what where when why whose who which of in on
        at to by for from with as because since please just actually probably about around within called named hope helps
        until till only der die das den dem des ein eine einen einem einer ist sind war waren wird wurde wurden es er sie ich
        du wir ihr im am bis nur an auf zu zum zur von vom für mit bei ja nein weil um innerhalb heißt wer wie wo wann
        le la les l un une des du de d ce c n est sont il elle je dans en à au par pour donc oui qui
        el los las una es son era fue del al con por para que su creo sí lo è di
        是 的 了 在 有 就 也 都 很 这 那 它 他 她 我 你 您 们 请 地 得 着 因 为 吧 呢 啊 吗
        の は が を に で す ま し た と""",
    )
)
"""Words that say nothing by themselves."""


def length(text: str) -> int:
    """How many words a text has. Scripts without spaces: a Chinese or Japanese character is one, and so are four Thai letters.

    >>> [length(text) for text in ("It is well-known.", "今天天气很好。", "我用 Python 3.12", "ประเทศไทย")]
    [3, 6, 4, 3]
    """
    return len(_WORD.findall(text) if re.search(f"[{_IDEOGRAPH}{_SYLLABLES}]", text) else text.split())


def any_of(phrases: Iterable[str]) -> re.Pattern[str]:
    """Finds these phrases as whole words, in capital letters or small ones. Chinese has no spaces between words.

    >>> any_of(["upon", "敬请"]).findall("Upon request, coupons. 敬请知悉")
    ['Upon', '敬请']
    """
    whole = lambda phrase: rf"\b{re.escape(phrase)}\b" if phrase.isascii() else re.escape(phrase)
    return re.compile(f"({'|'.join(map(whole, phrases))})", re.IGNORECASE)


def is_chinese(text: str) -> bool:
    """Whether a quarter of the letters are Chinese characters; each of them says as much as several Latin letters."""
    letters = [letter for letter in text if letter.isalpha()]
    return 4 * sum("\u3400" <= letter <= "\u9fff" for letter in letters) > len(letters)


def whole_letters(text: str) -> str:
    """A sampled text without the half character in which it may have been cut: Chinese ones and emoji can have several tokens."""
    return text.rstrip("\N{REPLACEMENT CHARACTER}")


def encoding_of(start: bytes) -> str:
    """The encoding of a text that begins with these bytes: UTF-8, or UTF-16 as Windows writes it, in which every other byte is zero."""
    if marked := next((name for mark, name in _MARKS.items() if start.startswith(mark)), None):
        return marked
    if start[1:4:2] == b"\0\0":
        return "utf-16-le"
    return "utf-16-be" if start[:4:2] == b"\0\0" else "utf-8"


def written_in(file: IO[bytes]) -> str:
    """The encoding of a whole text file: UTF-8 if it can be read so, UTF-16 if it begins so, else a guess, one of `ENCODINGS`."""
    if (marked := encoding_of(file.read(4))) != "utf-8":
        return marked
    file.seek(0)
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        while chunk := file.read(_CHUNK):
            decoder.decode(chunk)
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        file.seek(0)
        return likely_encoding(b"".join(islice((line for line in file if not line.isascii()), _LINES)))
    return "utf-8"


def likely_encoding(content: bytes) -> str:
    """The encoding of a text that is not all UTF-8, as a guess: one of `ENCODINGS`. A few broken characters are those of UTF-8."""
    from charset_normalizer import from_bytes

    text = content.decode("utf-8", errors="replace")
    if 2 * text.count("\ufffd") < sum(character > "\x7f" for character in text):
        return "utf-8"
    telling = b"\n".join([line for line in content.splitlines() if not line.isascii()][:_LINES])
    runs = re.findall(rb"[\x80-\xff]+", telling)
    is_latin = 2 * sum(len(run) == 1 for run in runs) > len(runs)  # of its words only single letters are beyond ASCII
    if re.search(rb"[\0-\x08\x0e-\x1f]", telling) or (is_latin and b"\xff" in telling):  # in no text, and no letter
        return "utf-8"
    likely: tuple[str, ...] = ("cp1251", *_ASIAN)
    if is_latin and not any(_has_long_words(telling, name) for name in _ASIAN):
        if re.search(
            rb"[a-z\xc0-\xff][\xa1-\xb6\xb8-\xbf][a-z\xc0-\xff]", telling
        ):  # Western European has no letters there
            return "cp1250"
        likely = _LATIN
    found = from_bytes(telling, cp_isolation=[*likely])
    equal = [match for match in found if (match.chaos, match.coherence) == (found[0].chaos, found[0].coherence)]
    return next((name for name in ENCODINGS for match in equal if name in match.could_be_from_charset), "cp1252")


def _has_long_words(content: bytes, encoding: str) -> bool:
    """Whether this is a text of an Asian language: most of its characters beyond ASCII stand together."""
    try:
        words = re.findall(r"[^\x00-\x7f]+", content.decode(encoding))
    except UnicodeDecodeError:
        return False
    return 5 * sum(len(word) for word in words if len(word) > 2) > 4 * sum(map(len, words))


def read_text(path: Path) -> str:
    """The text of a file, with plain line ends. Raises UserError if it cannot be read or is no text."""
    try:
        raw = path.read_bytes()  # once: it may be a pipe
    except OSError as error:
        raise UserError(t("cannot be read: {error}", error.strerror), where=str(path)) from None
    encoding = encoding_of(raw[:4])
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        name = encoding[:6].upper()
        what = t("not {name} text: byte {position} is {byte:#04x}", name, error.start, raw[error.start])
        raise UserError(what, where=str(path), fix="Save the file as UTF-8.") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
