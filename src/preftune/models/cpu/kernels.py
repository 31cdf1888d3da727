"""numba kernels for attention, KV-cache decoding and log-probabilities.

All are in this file because numba recompiles when this file changes, and only then. Each kernel runs once per thread,
with the thread's index and the thread count as its first arguments, and processes every `threads`-th part. A part's
result does not depend on the thread. bf16 arrays are passed as their int16 bits; all arithmetic is in float32.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from llvmlite import ir
from numba import njit, types
from numba.core import cgutils
from numba.extending import intrinsic, overload

kernel = njit(cache=True, nogil=True, fastmath={"contract", "reassoc", "nsz", "arcp"}, error_model="numpy")
"""Sums may be reordered; infinity and NaN keep their meaning; divisions are not checked."""
helper = njit(fastmath={"contract"}, error_model="numpy")
"""For functions that kernels call. Sums keep their order, so that fresh and cached code give the same bits."""

LANES = 16
"""Floats per SIMD vector. Buffers have room for whole vectors after their last column."""
TILE_ROWS = 6
"""Rows that a matmul tile computes at once."""
QUERY_BLOCK = 48
"""Queries whose attention scores are computed together, so that they stay in the core's cache."""
MASKED_SCORE = np.float32(-1e30)
"""Attention score of a masked key."""
ZERO = np.float32(0)
ONE = np.float32(1)


# --- scalars and vectors ----------------------------------------------------------------------------------------------


def read_float(line, i):
    """Return the i-th element of a float32 or bf16 array, as float32."""


def write_float(line, i, x):
    """Set the i-th element of a float32 or bf16 array, rounding to nearest."""


@overload(read_float, jit_options={"fastmath": {"contract"}})
def _overload_read_float(line, i):
    if line.dtype == types.int16:
        return lambda line, i: np.int32(np.int32(line[i]) << 16).view(np.float32)
    return lambda line, i: line[i]


@overload(write_float, jit_options={"fastmath": {"contract"}})
def _overload_write_float(line, i, x):
    def write_bf16(line, i, x):
        bits = np.float32(x).view(np.int32)
        rounded = np.int32(bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
        line[i] = np.int16(rounded) if x == x else np.int16(0x7FC0)

    def write_float32(line, i, x):
        line[i] = x

    return write_bf16 if line.dtype == types.int16 else write_float32


@helper
def exp(x):
    """Compute e^x within one unit in the last place; 0 below e^-87. Unlike `math.exp`, this is vectorised.

    It is 2^n times the Taylor series of the remainder, which is at most ln(2) / 2. Adding 1.5 * 2^23 leaves n, the
    nearest integer, in the last bits of a float.
    """
    clamped = min(max(x, np.float32(-87)), np.float32(88))
    shifted = clamped * np.float32(1.4426950408889634) + np.float32(12582912)
    n = shifted - np.float32(12582912)
    r = clamped - n * np.float32(0.693359375) - n * np.float32(-2.12194440e-4)
    series = ((np.float32(1 / 5040) * r + np.float32(1 / 720)) * r + np.float32(1 / 120)) * r + np.float32(1 / 24)
    series = (((series * r + np.float32(1 / 6)) * r + np.float32(1 / 2)) * r + ONE) * r + ONE
    result = series * np.int32((np.float32(shifted).view(np.int32) - 0x4B400000 + 127) << 23).view(np.float32)
    if x >= np.float32(-87):
        return result
    return ZERO if x < np.float32(-87) else x  # NaN stays NaN


@njit(fastmath={"nnan", "nsz"}, error_model="numpy")
def max_of_prefix(line, count):
    """Return the largest of the first `count` elements. This is vectorised because NaN may be ignored."""
    top = read_float(line, 0)
    for i in range(count):
        top = max(top, read_float(line, i))
    return top


@helper
def round_up(n, multiple):
    """Round n up to a multiple."""
    return (n + multiple - 1) // multiple * multiple


@helper
def zeros(rows, columns):
    return np.zeros((rows, columns), np.float32)


@helper
def _fill(line, start, end, value):
    for c in range(start, end):
        line[c] = value


@helper
def _clear(x, columns):
    """Set the first columns of a matrix to zero."""
    for i in range(len(x)):
        _fill(x[i], 0, columns, ZERO)


# --- matmul -----------------------------------------------------------------------------------------------------------


def _make_tile_intrinsic(bf16: bool) -> Any:
    """Build the intrinsic c [6, 16] += a [6, inner] @ b [inner, 16], where b is float32 or `bf16`.

    It keeps c in registers, which LLVM does not do by itself. Addresses and strides are in bytes.
    """
    f32 = ir.FloatType()
    i16, i32, i64 = (ir.IntType(width) for width in (16, 32, 64))
    floats, ints, bits = (ir.VectorType(kind, LANES) for kind in (f32, i32, i16))

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        a, a_row, a_column, b, b_row, c, c_row, inner = arguments

        def pointer(base: Any, stride: Any, index: Any, kind: Any) -> Any:
            return builder.inttoptr(builder.add(base, builder.mul(stride, index)), kind.as_pointer())

        multiply_add = cgutils.get_or_insert_function(
            builder.module, ir.FunctionType(floats, [floats] * 3), "llvm.fma.v16f32"
        )
        sums = [
            (cgutils.alloca_once(builder, floats), pointer(c, c_row, ir.Constant(i64, i), floats))
            for i in range(TILE_ROWS)
        ]
        for total, c_pointer in sums:
            builder.store(builder.load(c_pointer, align=4), total)
        with cgutils.for_range(builder, inner) as loop:
            if bf16:
                right = builder.zext(builder.load(pointer(b, b_row, loop.index, bits), align=2), ints)
                right = builder.bitcast(builder.shl(right, ir.Constant(ints, [16] * LANES)), floats)
            else:
                right = builder.load(pointer(b, b_row, loop.index, floats), align=4)
            column = builder.add(a, builder.mul(a_column, loop.index))
            for i, (total, _) in enumerate(sums):
                scalar = builder.load(pointer(column, a_row, ir.Constant(i64, i), f32), align=4)
                left = builder.insert_element(ir.Constant(floats, ir.Undefined), scalar, ir.Constant(i32, 0))
                left = builder.shuffle_vector(left, left, ir.Constant(ints, [0] * LANES))
                builder.store(builder.call(multiply_add, [left, right, builder.load(total)]), total)
        for total, c_pointer in sums:
            builder.store(builder.load(total), c_pointer, align=4)
        return context.get_dummy_value()

    @intrinsic
    def tile(typing, a, a_row, a_column, b, b_row, c, c_row, inner):
        return types.void(*[types.int64] * 8), generate

    return tile


_float32_tile = _make_tile_intrinsic(bf16=False)
_bf16_tile = _make_tile_intrinsic(bf16=True)


@helper
def add_matmul(a, b, c, rows, inner, columns):
    """Compute c[:rows, :columns] += a[:rows, :inner] @ b[:inner, :columns]; a and c are float32, b may be bf16.

    It reads and writes whole tiles: `rows` up to the next multiple of 6, `columns` up to the next multiple of 16.
    """
    for j in range(0, columns, LANES):
        for i in range(0, rows, TILE_ROWS):
            left = a.ctypes.data + i * a.strides[0]
            right = b.ctypes.data + j * b.itemsize
            out = c.ctypes.data + i * c.strides[0] + 4 * j
            if b.itemsize == 2:
                _bf16_tile(left, a.strides[0], a.strides[1], right, b.strides[0], out, c.strides[0], inner)
            else:
                _float32_tile(left, a.strides[0], a.strides[1], right, b.strides[0], out, c.strides[0], inner)


# --- attention over packed records ------------------------------------------------------------------------------------


@helper
def _copy_head(x, rows, start, count, head, scale, out):
    """Set out[i] to scale times a head's vector at token `start + i`, which is row `rows[start + i]` of x."""
    for i in range(count):
        for c in range(x.shape[2]):
            out[i, c] = x[rows[start + i], head, c] * scale


@helper
def _move_to_head(x, start, count, out, first, head):
    """Move `count` rows of x, from `start`, into a head of `out`, from token `first`; zero them in x."""
    for i in range(count):
        for c in range(x.shape[1]):
            out[first + i, head, c] = x[start + i, c]
            x[start + i, c] = ZERO


@helper
def _mask_invisible_keys(line, value, position, window, low, padded):
    """Fill the keys that the query at `position` can't see. `line` holds `padded` keys, starting at position `low`."""
    _fill(line, 0, position - window + 1 - low, value)
    _fill(line, position + 1 - low, padded, value)


@kernel
def attention(thread, threads, q, k, v, rows, branches, records, shared, window, scaling, out, lse):
    """Attend queries [T, H, d] over keys and values [T, Hkv, d]; sets `out` [T, H, d] and the scores' `lse` [T, H].

    `lse` is the log-sum-exp. A branch is a prompt or a response: its first token, its length and the position of its
    first token. Record n has the branches from records[n] on, the prompt first. The first `shared` tokens are the same
    in all prompts: their queries belong to the first record.
    """
    heads = q.shape[1] // k.shape[1]
    width = q.shape[2]
    longest = 0
    for branch in range(len(branches)):
        longest = max(longest, branches[branch, 1] + branches[branch, 2])
    capacity = longest + 128
    keys = zeros(width, capacity)
    values = zeros(capacity, width)
    queries = zeros(QUERY_BLOCK, width)
    result = zeros(QUERY_BLOCK, width)
    scores = zeros(QUERY_BLOCK, capacity)
    for part in range(thread, (len(records) - 1) * k.shape[1], threads):
        record = part // k.shape[1]
        head = part % k.shape[1]
        for branch in range(records[record], records[record + 1]):
            start, count, position = branches[branch]
            _copy_head(k, rows, start, count, head, ONE, keys.T[position:])
            _copy_head(v, rows, start, count, head, ONE, values[position:])
            first_query = shared if record > 0 and position == 0 else 0
            for h in range(head * heads, (head + 1) * heads):
                for top in range(first_query, count, QUERY_BLOCK):
                    block = min(QUERY_BLOCK, count - top)
                    low = max(position + top - window + 1, 0) // LANES * LANES
                    visible = position + top + block - low
                    padded = round_up(visible + TILE_ROWS, 64)  # loops over whole vectors are several times as fast
                    _copy_head(q, rows, start + top, block, h, scaling, queries)
                    _clear(scores, padded)
                    _clear(result, width)
                    add_matmul(queries, keys[:, low:], scores, block, width, visible)
                    for i in range(block):
                        line = scores[i]
                        total = ZERO
                        _mask_invisible_keys(line, MASKED_SCORE, position + top + i, window, low, padded)
                        highest = max_of_prefix(line, padded)
                        for c in range(padded):
                            weight = exp(line[c] - highest)
                            line[c] = weight
                            total += weight
                        lse[rows[start + top + i], h] = highest + math.log(total)
                        for c in range(padded):
                            line[c] /= total
                    add_matmul(scores, values[low:], result, block, visible, width)
                    for i in range(block):
                        for c in range(width):
                            out[rows[start + top + i], h, c] = result[i, c]


@kernel
def attention_backward(
    thread, threads, q, k, v, grad, lse, rows, branches, records, shared, window, scaling, d_q, d_k, d_v
):
    """Compute the gradients of `attention`'s inputs.

    Those of keys and values are per token, so the caller must sum those of shared tokens by row.
    """
    heads = q.shape[1] // k.shape[1]
    width = q.shape[2]
    longest = 0
    for branch in range(len(branches)):
        longest = max(longest, branches[branch, 1] + branches[branch, 2])
    capacity = longest + 128
    keys = zeros(width, capacity)
    values = zeros(width, capacity)
    key_rows = zeros(capacity, width)
    d_keys = zeros(capacity, width)
    d_values = zeros(capacity, width)
    queries = zeros(QUERY_BLOCK, width)
    d_out = zeros(QUERY_BLOCK, width)
    result = zeros(QUERY_BLOCK, width)
    weights = zeros(QUERY_BLOCK, capacity)
    d_scores = zeros(QUERY_BLOCK, capacity)
    for part in range(thread, (len(records) - 1) * k.shape[1], threads):
        record = part // k.shape[1]
        head = part % k.shape[1]
        for branch in range(records[record], records[record + 1]):
            start, count, position = branches[branch]
            _copy_head(k, rows, start, count, head, ONE, keys.T[position:])
            _copy_head(k, rows, start, count, head, ONE, key_rows[position:])
            _copy_head(v, rows, start, count, head, ONE, values.T[position:])
            first_query = shared if record > 0 and position == 0 else 0
            for h in range(head * heads, (head + 1) * heads):
                for top in range(first_query, count, QUERY_BLOCK):
                    block = min(QUERY_BLOCK, count - top)
                    low = max(position + top - window + 1, 0) // LANES * LANES
                    visible = position + top + block - low
                    padded = round_up(visible + TILE_ROWS, 64)
                    _copy_head(q, rows, start + top, block, h, scaling, queries)
                    _copy_head(grad, rows, start + top, block, h, ONE, d_out)
                    _clear(weights, padded)
                    _clear(d_scores, padded)
                    _clear(result, width)
                    add_matmul(queries, keys[:, low:], weights, block, width, visible)
                    add_matmul(d_out, values[:, low:], d_scores, block, width, visible)
                    for i in range(block):
                        line = weights[i]
                        d_line = d_scores[i]
                        mean = ZERO
                        _mask_invisible_keys(line, MASKED_SCORE, position + top + i, window, low, padded)
                        _mask_invisible_keys(d_line, ZERO, position + top + i, window, low, padded)
                        offset = lse[rows[start + top + i], h]
                        for c in range(padded):
                            weight = exp(line[c] - offset)
                            line[c] = weight
                            mean += weight * d_line[c]
                        for c in range(padded):
                            d_line[c] = line[c] * (d_line[c] - mean)
                    add_matmul(d_scores, key_rows[low:], result, block, visible, width)
                    add_matmul(weights.T, d_out, d_values[low:], visible, block, width)
                    add_matmul(d_scores.T, queries, d_keys[low:], visible, block, width)
                    for i in range(block):
                        for c in range(width):
                            d_q[rows[start + top + i], h, c] = result[i, c] * scaling
            if branch > records[record]:  # a response: no other branch attends to its tokens
                _move_to_head(d_keys, position, count, d_k, start, head)
                _move_to_head(d_values, position, count, d_v, start, head)
        start, count, _ = branches[records[record]]
        _move_to_head(d_keys, 0, count, d_k, start, head)
        _move_to_head(d_values, 0, count, d_v, start, head)


# --- attention of a decoding step -------------------------------------------------------------------------------------


@helper
def _cache_token_and_load_queries(q, k, v, response_keys, response_values, lengths, rows, head, scaling, queries):
    """Append the new key and value of each response in `rows` to its KV cache, and copy its scaled queries."""
    heads = q.shape[1] // k.shape[1]
    for i in range(len(rows)):
        row = rows[i]
        for c in range(q.shape[2]):
            response_keys[row, head, c, lengths[row]] = k[row, head, c]
            response_values[row, head, lengths[row], c] = v[row, head, c]
            for h in range(heads):
                queries[i * heads + h, c] = q[row, head * heads + h, c] * scaling


@kernel
def decode_attention(
    thread,
    threads,
    q,
    k,
    v,
    prompt_keys,
    prompt_values,
    own_keys,
    own_values,
    slots,
    lengths,
    own,
    window,
    scaling,
    out,
):
    """Add one new token per response to the KV cache and compute its attention; sets `out` [B, H, d].

    Queries are [B, H, d], keys and values [B, Hkv, d]. The cache has [G, Hkv, d, ..] keys and [G, Hkv, .., d] values
    for the prompts, and likewise [B, ..] for the responses. `slots[g]` are the responses to prompt g, padded with -1.
    Prompt g has `lengths[g]` tokens, and response b has `own[b]` before the new one.
    """
    heads = q.shape[1] // k.shape[1]
    width = q.shape[2]
    block = max(QUERY_BLOCK // heads, 1)
    capacity = prompt_keys.shape[3] + own_keys.shape[3] + 128
    queries = zeros(block * heads + TILE_ROWS, width)
    result = zeros(block * heads + TILE_ROWS, width)
    scores = zeros(block * heads + TILE_ROWS, capacity)
    scratch = zeros(round_up(heads, TILE_ROWS), max(capacity, width))  # holds scores, and then outputs
    for part in range(thread, len(lengths) * k.shape[1], threads):
        group = part // k.shape[1]
        head = part % k.shape[1]
        prompt = lengths[group]
        response_start = round_up(prompt, LANES)  # the scores of the response's tokens follow those of the prompt
        members = slots[group][slots[group] >= 0]
        for first in range(0, len(members), block):
            rows = members[first : first + block]
            _cache_token_and_load_queries(q, k, v, own_keys, own_values, own, rows, head, scaling, queries)
            _clear(scores, response_start)
            _clear(result, width)
            add_matmul(queries, prompt_keys[group, head], scores, len(rows) * heads, width, prompt)
            for i in range(len(rows)):
                length = own[rows[i]] + 1
                padded = round_up(response_start + length, 64)
                outside_window = max(prompt + length - window, 0)
                _clear(scratch, round_up(length, LANES))
                add_matmul(queries[i * heads :], own_keys[rows[i], head], scratch, heads, width, length)
                for h in range(heads):
                    line = scores[i * heads + h]
                    total = ZERO
                    for c in range(length):
                        line[response_start + c] = scratch[h, c]
                    _fill(line, 0, min(outside_window, prompt), MASKED_SCORE)
                    _fill(line, prompt, response_start + max(outside_window - prompt, 0), MASKED_SCORE)
                    _fill(line, response_start + length, padded, MASKED_SCORE)
                    highest = max_of_prefix(line, padded)
                    for c in range(padded):
                        weight = exp(line[c] - highest)
                        line[c] = weight
                        total += weight
                    for c in range(padded):
                        line[c] /= total
            add_matmul(scores, prompt_values[group, head], result, len(rows) * heads, prompt, width)
            for i in range(len(rows)):
                _clear(scratch, width)
                response_weights = scores[i * heads :, response_start:]
                add_matmul(response_weights, own_values[rows[i], head], scratch, heads, own[rows[i]] + 1, width)
                for h in range(heads):
                    for c in range(width):
                        out[rows[i], head * heads + h, c] = result[i * heads + h, c] + scratch[h, c]


# --- log-probabilities ------------------------------------------------------------------------------------------------


@kernel
def logsumexp_and_entropy(thread, threads, logits, scale, lse, entropy):
    """Compute the log-sum-exp and the entropy (nats) of each row of scale * logits [B, V], for scale > 0."""
    for row in range(thread, len(logits), threads):
        line = logits[row]
        top = max_of_prefix(line, len(line))
        total = 0.0
        weighted_total = 0.0
        for start in range(0, len(line), 512):  # partial sums in float32, their total in float64
            chunk_sum = ZERO
            weighted_chunk_sum = ZERO
            for c in range(start, min(start + 512, len(line))):
                z = (read_float(line, c) - top) * scale
                weight = exp(z)
                chunk_sum += weight
                weighted_chunk_sum += weight * max(z, MASKED_SCORE)  # 0 * -inf would be NaN
            total += np.float64(chunk_sum)
            weighted_total += np.float64(weighted_chunk_sum)
        lse[row] = math.log(total) + top * scale
        entropy[row] = math.log(total) - weighted_total / total


@kernel
def logprobs_backward(thread, threads, logits, targets, scale, lse, entropy, grad, grad_entropy, out):
    """Compute the logits' gradients `out` [B, V] from those of the targets' log-probabilities and of the entropies."""
    for row in range(thread, len(logits), threads):
        line = logits[row]
        d_line = out[row]
        target = targets[row]
        offset = lse[row]
        row_entropy = entropy[row]
        d_logp = grad[row]
        d_entropy = grad_entropy[row]
        logp = read_float(line, target) * scale - offset
        if d_entropy == 0:
            for c in range(len(line)):
                write_float(d_line, c, -exp(read_float(line, c) * scale - offset) * d_logp * scale)
        else:
            for c in range(len(line)):
                z = read_float(line, c) * scale - offset
                write_float(d_line, c, -exp(z) * (d_logp + d_entropy * (max(z, MASKED_SCORE) + row_entropy)) * scale)
        write_float(d_line, target, (d_logp - exp(logp) * (d_logp + d_entropy * (logp + row_entropy))) * scale)
