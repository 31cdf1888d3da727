"""A program that stands in for vLLM and computes with the model that it is given."""

from __future__ import annotations

import os
import sys

from tests.sampling.fake_vllm import Fake
from tests.sampling.served import Served, ServedWithAdapters

if __name__ == "__main__" and sys.argv[1] != "-c":  # -c asks whether vLLM is installed
    words = sys.argv
    with Fake(words[words.index("--uds") + 1]) as fake:
        has_adapters = "--enable-lora" in words and os.environ.get("VLLM_ALLOW_RUNTIME_LORA_UPDATING") == "1"
        side = (ServedWithAdapters if has_adapters else Served)(fake, words[words.index("serve") + 1])
        side.deaf = has_adapters and "--ignore-adapters" in words
        fake.serve_forever()
