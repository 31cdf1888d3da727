"""Text utilities: encoding detection, reading user-written files such as configs, word counts and stop words.

Such files are UTF-8, or UTF-16 as Windows writes it.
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

_ENCODING_BY_BOM = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}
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
"""The supported encodings of text files. Excel saves CSV files in the encoding of the system's locale."""
_LATIN_ENCODINGS = ("cp1252", "cp1250")
_ASIAN_ENCODINGS = ("gb18030", "euc_kr", "big5", "shift_jis")
_CHUNK_BYTES = 1 << 16
_MAX_SAMPLE_LINES = 1000
"""Number of non-ASCII lines used to guess an encoding."""
_IDEOGRAPH = r"\u3040-\u30ff\u3400-\u9fff\uf900-\ufaff\U00020000-\U000323af"
_SYLLABLES = r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"
_WORD = re.compile(
    rf"[{_IDEOGRAPH}]|[{_SYLLABLES}]{{1,4}}|"
    rf"[^\W{_IDEOGRAPH}{_SYLLABLES}](?:[^\s{_IDEOGRAPH}{_SYLLABLES}]*[^\W{_IDEOGRAPH}{_SYLLABLES}])?"
)

FUNCTION_WORDS = frozenset(
    re.findall(
        r"\S+",
        """a an the this that these those there here it its is are was were be been am s re do does did has have had
        will would can could may might must i we you he she they me my your his her their our think believe guess know
        say let see sure so then thus therefore hence also well okay ok hmm hm yes no answer how what where when why
        whose who which of in on at to by for from with as because since please just actually probably about around
        within called named hope helps until till only
        der die das den dem des ein eine einen einem einer ist sind war waren wird wurde wurden es er sie ich
        du wir ihr im am bis nur an auf zu zum zur von vom für mit bei ja nein weil um innerhalb heißt wer wie wo wann
        le la les l un une des du de d ce c n est sont il elle je dans en à au par pour donc oui qui
        el los las una es son era fue del al con por para que su creo sí lo è di
        是 的 了 在 有 就 也 都 很 这 那 它 他 她 我 你 您 们 请 地 得 着 因 为 吧 呢 啊 吗
        の は が を に で す ま し た と""",
    )
)
"""Stop words, which carry no content by themselves."""


def count_words(text: str) -> int:
    """Count the words of a text. One Chinese or Japanese character counts as a word, and so do four Thai letters.

    >>> [length(text) for text in ("It is well-known.", "今天天气很好。", "我用 Python 3.12", "ประเทศไทย")]
    [3, 6, 4, 3]
    """
    if re.search(f"[{_IDEOGRAPH}{_SYLLABLES}]", text):
        return len(_WORD.findall(text))
    return len(text.split())


def compile_phrase_pattern(phrases: Iterable[str]) -> re.Pattern[str]:
    """Compile a case-insensitive pattern for these phrases. Only ASCII phrases must match whole words (not Chinese).

    >>> any_of(["upon", "敬请"]).findall("Upon request, coupons. 敬请知悉")
    ['Upon', '敬请']
    """
    alternatives = []
    for phrase in phrases:
        if phrase.isascii():
            alternatives.append(rf"\b{re.escape(phrase)}\b")
        else:
            alternatives.append(re.escape(phrase))
    return re.compile(f"({'|'.join(alternatives)})", re.IGNORECASE)


def is_chinese(text: str) -> bool:
    """Return whether over a quarter of the letters are Chinese characters, each worth several Latin letters."""
    letters = [letter for letter in text if letter.isalpha()]
    return 4 * sum("\u3400" <= letter <= "\u9fff" for letter in letters) > len(letters)


def strip_partial_character(text: str) -> str:
    """Strip a trailing incomplete character from sampled text: Chinese characters and emoji can span several tokens."""
    return text.rstrip("\N{REPLACEMENT CHARACTER}")


def detect_unicode_encoding(start: bytes) -> str:
    """Detect UTF-8 or UTF-16 from the first bytes: by a byte order mark, or by every other byte being zero."""
    for mark, name in _ENCODING_BY_BOM.items():
        if start.startswith(mark):
            return name
    if start[1:4:2] == b"\0\0":
        return "utf-16-le"
    if start[:4:2] == b"\0\0":
        return "utf-16-be"
    return "utf-8"


def detect_file_encoding(file: IO[bytes]) -> str:
    """Detect a file's encoding: UTF-16 by its first bytes, UTF-8 if it decodes, otherwise a guess from `ENCODINGS`."""
    marked = detect_unicode_encoding(file.read(4))
    if marked != "utf-8":
        return marked
    file.seek(0)
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        while chunk := file.read(_CHUNK_BYTES):
            decoder.decode(chunk)
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        file.seek(0)
        return guess_encoding(b"".join(islice((line for line in file if not line.isascii()), _MAX_SAMPLE_LINES)))
    return "utf-8"


def guess_encoding(content: bytes) -> str:
    """Guess which of `ENCODINGS` a text that is not valid UTF-8 uses. A few broken characters still count as UTF-8."""
    from charset_normalizer import from_bytes

    text = content.decode("utf-8", errors="replace")
    if 2 * text.count("\ufffd") < sum(character > "\x7f" for character in text):
        return "utf-8"
    sample = b"\n".join([line for line in content.splitlines() if not line.isascii()][:_MAX_SAMPLE_LINES])
    runs = re.findall(rb"[\x80-\xff]+", sample)
    is_latin = 2 * sum(len(run) == 1 for run in runs) > len(runs)  # Latin words have only isolated non-ASCII letters
    # Control bytes occur in no text, and 0xff is not a letter.
    if re.search(rb"[\0-\x08\x0e-\x1f]", sample) or (is_latin and b"\xff" in sample):
        return "utf-8"
    candidates: tuple[str, ...] = ("cp1251", *_ASIAN_ENCODINGS)
    if is_latin and not any(_has_long_words(sample, name) for name in _ASIAN_ENCODINGS):
        # The Western European code page has no letters in this range.
        if re.search(rb"[a-z\xc0-\xff][\xa1-\xb6\xb8-\xbf][a-z\xc0-\xff]", sample):
            return "cp1250"
        candidates = _LATIN_ENCODINGS
    matches = from_bytes(sample, cp_isolation=[*candidates])
    best_matches = [
        match for match in matches if (match.chaos, match.coherence) == (matches[0].chaos, matches[0].coherence)
    ]
    for name in ENCODINGS:
        if any(name in match.could_be_from_charset for match in best_matches):
            return name
    return "cp1252"


def _has_long_words(content: bytes, encoding: str) -> bool:
    """Return whether most non-ASCII characters form long runs in this encoding, as in East Asian text."""
    try:
        words = re.findall(r"[^\x00-\x7f]+", content.decode(encoding))
    except UnicodeDecodeError:
        return False
    return 5 * sum(len(word) for word in words if len(word) > 2) > 4 * sum(map(len, words))


def read_text(path: Path) -> str:
    """Read a text file and normalize its line endings. Raises UserError if it is unreadable or not text."""
    try:
        raw = path.read_bytes()  # once: it may be a pipe
    except OSError as error:
        raise UserError(t("cannot be read: {error}", error.strerror), where=str(path)) from None
    encoding = detect_unicode_encoding(raw[:4])
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        name = encoding[:6].upper()
        what = t("not {name} text: byte {position} is {byte:#04x}", name, error.start, raw[error.start])
        raise UserError(what, where=str(path), fix="Save the file as UTF-8.") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
