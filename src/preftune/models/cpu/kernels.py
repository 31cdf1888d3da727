"""The compiled loops. All of them are in this file: numba compiles again when the file changes, and only then.

Each kernel runs once per thread, with the thread's number and the count of threads first, and does every `threads`-th part. What a part
computes does not depend on the thread. Arrays of bf16 numbers come as int16, their bits; all arithmetic is in float32.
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
"""Sums may be reordered; infinity and NaN keep their meaning; no check before a division."""
helper = njit(fastmath={"contract"}, error_model="numpy")
"""Called by kernels. Its sums keep their order, so that compiled and cached code give the same bits."""

LANES = 16
"""Numbers of a vector. Buffers have room for whole vectors behind their last column."""
HEIGHT = 6
"""Rows that a matrix product computes at once."""
QUERIES = 48
"""Queries whose attention scores are computed together: they stay in the core's cache."""
HIDDEN = np.float32(-1e30)
"""Score of a key that a query does not see."""
ZERO, ONE = np.float32(0), np.float32(1)


# --- numbers ------------------------------------------------------------------------------------------------------------------


def read(line, i):
    """The i-th number of an array of float32 or bf16, as float32."""


def write(line, i, x):
    """Set the i-th number of an array of float32 or bf16, rounded to the nearest."""


@overload(read, jit_options={"fastmath": {"contract"}})
def _read(line, i):
    if line.dtype == types.int16:
        return lambda line, i: np.int32(np.int32(line[i]) << 16).view(np.float32)
    return lambda line, i: line[i]


@overload(write, jit_options={"fastmath": {"contract"}})
def _write(line, i, x):
    def half(line, i, x):
        bits = np.float32(x).view(np.int32)
        rounded = np.int32(bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
        line[i] = np.int16(rounded) if x == x else np.int16(0x7FC0)

    def whole(line, i, x):
        line[i] = x

    return half if line.dtype == types.int16 else whole


@helper
def exp(x):
    """e^x within one unit in the last place; 0 below e^-87. It is 2^n times the Taylor series of the rest, at most ln(2) / 2.

    Adding 1.5 * 2^23 leaves n, the nearest integer, in the last bits of a float. Unlike `math.exp` this is vectorised.
    """
    near = min(max(x, np.float32(-87)), np.float32(88))
    shifted = near * np.float32(1.4426950408889634) + np.float32(12582912)
    n = shifted - np.float32(12582912)
    r = near - n * np.float32(0.693359375) - n * np.float32(-2.12194440e-4)
    series = ((np.float32(1 / 5040) * r + np.float32(1 / 720)) * r + np.float32(1 / 120)) * r + np.float32(1 / 24)
    series = (((series * r + np.float32(1 / 6)) * r + np.float32(1 / 2)) * r + ONE) * r + ONE
    found = series * np.int32((np.float32(shifted).view(np.int32) - 0x4B400000 + 127) << 23).view(np.float32)
    return found if x >= np.float32(-87) else (ZERO if x < np.float32(-87) else x)  # the last is NaN


@njit(fastmath={"nnan", "nsz"}, error_model="numpy")
def largest(line, count):
    """The largest of the first `count` numbers; vectorised because NaN may be ignored."""
    top = read(line, 0)
    for i in range(count):
        top = max(top, read(line, i))
    return top


@helper
def up(n, multiple):
    """The next multiple, from n on."""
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


# --- matrix products ----------------------------------------------------------------------------------------------------------


def _tile(halves: bool) -> Any:
    """c [6, 16] += a [6, inner] @ b [inner, 16], with c in registers, which LLVM does not do by itself. Addresses and strides in bytes."""
    f32, i16, i32, i64 = ir.FloatType(), ir.IntType(16), ir.IntType(32), ir.IntType(64)
    floats, ints, bits = (ir.VectorType(kind, LANES) for kind in (f32, i32, i16))

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        a, a_row, a_column, b, b_row, c, c_row, inner = arguments
        number = lambda n: ir.Constant(i64, n)
        place = lambda base, stride, n, kind: builder.inttoptr(
            builder.add(base, builder.mul(stride, n)), kind.as_pointer()
        )
        multiply_add = cgutils.get_or_insert_function(
            builder.module, ir.FunctionType(floats, [floats] * 3), "llvm.fma.v16f32"
        )
        sums = [(cgutils.alloca_once(builder, floats), place(c, c_row, number(i), floats)) for i in range(HEIGHT)]
        for total, home in sums:
            builder.store(builder.load(home, align=4), total)
        with cgutils.for_range(builder, inner) as loop:
            if halves:
                right = builder.zext(builder.load(place(b, b_row, loop.index, bits), align=2), ints)
                right = builder.bitcast(builder.shl(right, ir.Constant(ints, [16] * LANES)), floats)
            else:
                right = builder.load(place(b, b_row, loop.index, floats), align=4)
            column = builder.add(a, builder.mul(a_column, loop.index))
            for i, (total, _) in enumerate(sums):
                one = builder.load(place(column, a_row, number(i), f32), align=4)
                left = builder.insert_element(ir.Constant(floats, ir.Undefined), one, ir.Constant(i32, 0))
                left = builder.shuffle_vector(left, left, ir.Constant(ints, [0] * LANES))
                builder.store(builder.call(multiply_add, [left, right, builder.load(total)]), total)
        for total, home in sums:
            builder.store(builder.load(total), home, align=4)
        return context.get_dummy_value()

    @intrinsic
    def tile(typing, a, a_row, a_column, b, b_row, c, c_row, inner):
        return types.void(*[types.int64] * 8), generate

    return tile


_tile_of_floats, _tile_of_halves = _tile(False), _tile(True)


@helper
def add_product(a, b, c, rows, inner, columns):
    """c[:rows, :columns] += a[:rows, :inner] @ b[:inner, :columns]; a and c are float32, b may be bf16.

    It reads and writes whole tiles: `rows` up to the next multiple of 6, `columns` up to the next multiple of 16.
    """
    for j in range(0, columns, LANES):
        for i in range(0, rows, HEIGHT):
            left, right, to = (
                a.ctypes.data + i * a.strides[0],
                b.ctypes.data + j * b.itemsize,
                c.ctypes.data + i * c.strides[0] + 4 * j,
            )
            if b.itemsize == 2:
                _tile_of_halves(left, a.strides[0], a.strides[1], right, b.strides[0], to, c.strides[0], inner)
            else:
                _tile_of_floats(left, a.strides[0], a.strides[1], right, b.strides[0], to, c.strides[0], inner)


# --- attention over packed records --------------------------------------------------------------------------------------------


@helper
def _copy(x, rows, start, count, head, scale, to):
    """to[i] = scale * the numbers of a head at token `start + i`, which is row `rows[start + i]` of x."""
    for i in range(count):
        for c in range(x.shape[2]):
            to[i, c] = x[rows[start + i], head, c] * scale


@helper
def _move(x, start, count, to, first, head):
    """Set those numbers of a head to the rows of x from `start` on, which become zero."""
    for i in range(count):
        for c in range(x.shape[1]):
            to[first + i, head, c] = x[start + i, c]
            x[start + i, c] = ZERO


@helper
def _hide(line, value, position, window, low, whole):
    """Set what the query at a position doesn't see; the line holds the keys from position `low` on, up to `whole` of them."""
    _fill(line, 0, position - window + 1 - low, value)
    _fill(line, position + 1 - low, whole, value)


@kernel
def attention(thread, threads, q, k, v, rows, branches, records, shared, window, scaling, out, lse):
    """Attention of queries [T, H, d] over keys and values [T, Hkv, d]; sets `out` [T, H, d] and the log-sum-exp of the scores [T, H].

    A branch is a prompt or a response: its first token, how many it has and the position of the first. Record n has the branches from
    records[n] on, the prompt first. The first `shared` tokens are the same in all prompts: their queries belong to the first record.
    """
    heads, width, longest = q.shape[1] // k.shape[1], q.shape[2], 0
    for branch in range(len(branches)):
        longest = max(longest, branches[branch, 1] + branches[branch, 2])
    room = longest + 128
    keys, values = zeros(width, room), zeros(room, width)
    queries, result = zeros(QUERIES, width), zeros(QUERIES, width)
    scores = zeros(QUERIES, room)
    for part in range(thread, (len(records) - 1) * k.shape[1], threads):
        record, head = part // k.shape[1], part % k.shape[1]
        for branch in range(records[record], records[record + 1]):
            start, count, before = branches[branch]
            _copy(k, rows, start, count, head, ONE, keys.T[before:])
            _copy(v, rows, start, count, head, ONE, values[before:])
            for h in range(head * heads, (head + 1) * heads):
                for top in range(shared if record > 0 and before == 0 else 0, count, QUERIES):
                    many = min(QUERIES, count - top)
                    low = max(before + top - window + 1, 0) // LANES * LANES
                    seen = before + top + many - low
                    whole = up(seen + HEIGHT, 64)  # loops over whole vectors are several times as fast
                    _copy(q, rows, start + top, many, h, scaling, queries)
                    _clear(scores, whole)
                    _clear(result, width)
                    add_product(queries, keys[:, low:], scores, many, width, seen)
                    for i in range(many):
                        line, total = scores[i], ZERO
                        _hide(line, HIDDEN, before + top + i, window, low, whole)
                        highest = largest(line, whole)
                        for c in range(whole):
                            weight = exp(line[c] - highest)
                            line[c] = weight
                            total += weight
                        lse[rows[start + top + i], h] = highest + math.log(total)
                        for c in range(whole):
                            line[c] /= total
                    add_product(scores, values[low:], result, many, seen, width)
                    for i in range(many):
                        for c in range(width):
                            out[rows[start + top + i], h, c] = result[i, c]


@kernel
def attention_backward(
    thread, threads, q, k, v, grad, lse, rows, branches, records, shared, window, scaling, d_q, d_k, d_v
):
    """Gradients of what `attention` was given. Those of keys and values are by token, so that shared ones must be added up by row."""
    heads, width, longest = q.shape[1] // k.shape[1], q.shape[2], 0
    for branch in range(len(branches)):
        longest = max(longest, branches[branch, 1] + branches[branch, 2])
    room = longest + 128
    keys, values = zeros(width, room), zeros(width, room)
    key_rows, d_keys, d_values = zeros(room, width), zeros(room, width), zeros(room, width)
    queries, pulls, result = zeros(QUERIES, width), zeros(QUERIES, width), zeros(QUERIES, width)
    weights, slopes = zeros(QUERIES, room), zeros(QUERIES, room)
    for part in range(thread, (len(records) - 1) * k.shape[1], threads):
        record, head = part // k.shape[1], part % k.shape[1]
        for branch in range(records[record], records[record + 1]):
            start, count, before = branches[branch]
            _copy(k, rows, start, count, head, ONE, keys.T[before:])
            _copy(k, rows, start, count, head, ONE, key_rows[before:])
            _copy(v, rows, start, count, head, ONE, values.T[before:])
            for h in range(head * heads, (head + 1) * heads):
                for top in range(shared if record > 0 and before == 0 else 0, count, QUERIES):
                    many = min(QUERIES, count - top)
                    low = max(before + top - window + 1, 0) // LANES * LANES
                    seen = before + top + many - low
                    whole = up(seen + HEIGHT, 64)
                    _copy(q, rows, start + top, many, h, scaling, queries)
                    _copy(grad, rows, start + top, many, h, ONE, pulls)
                    _clear(weights, whole)
                    _clear(slopes, whole)
                    _clear(result, width)
                    add_product(queries, keys[:, low:], weights, many, width, seen)
                    add_product(pulls, values[:, low:], slopes, many, width, seen)
                    for i in range(many):
                        line, slope, mean = weights[i], slopes[i], ZERO
                        _hide(line, HIDDEN, before + top + i, window, low, whole)
                        _hide(slope, ZERO, before + top + i, window, low, whole)
                        offset = lse[rows[start + top + i], h]
                        for c in range(whole):
                            weight = exp(line[c] - offset)
                            line[c] = weight
                            mean += weight * slope[c]
                        for c in range(whole):
                            slope[c] = line[c] * (slope[c] - mean)
                    add_product(slopes, key_rows[low:], result, many, seen, width)
                    add_product(weights.T, pulls, d_values[low:], seen, many, width)
                    add_product(slopes.T, queries, d_keys[low:], seen, many, width)
                    for i in range(many):
                        for c in range(width):
                            d_q[rows[start + top + i], h, c] = result[i, c] * scaling
            if branch > records[record]:  # a response: nothing else sees its tokens
                _move(d_keys, before, count, d_k, start, head)
                _move(d_values, before, count, d_v, start, head)
        start, count, _ = branches[records[record]]
        _move(d_keys, 0, count, d_k, start, head)
        _move(d_values, 0, count, d_v, start, head)


# --- attention of a decoding step ---------------------------------------------------------------------------------------------


@kernel
def decode(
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
    """Attention of one new token of each response, after its key and value have been added to the stores; sets `out` [B, H, d].

    Queries [B, H, d], keys and values [B, Hkv, d]. Stores are [G, Hkv, d, ..] keys and [G, Hkv, .., d] values of the prompts, and [B, ..]
    likewise of the responses. `slots[g]` are the responses to prompt g, then -1; it has `lengths[g]` tokens, and response b has `own[b]`
    before the new one.
    """
    heads, width = q.shape[1] // k.shape[1], q.shape[2]
    together = max(QUERIES // heads, 1)
    room = prompt_keys.shape[3] + own_keys.shape[3] + 128
    queries, result = zeros(together * heads + HEIGHT, width), zeros(together * heads + HEIGHT, width)
    scores, part_of_one = zeros(together * heads + HEIGHT, room), zeros(up(heads, HEIGHT), room)
    for part in range(thread, len(lengths) * k.shape[1], threads):
        group, head = part // k.shape[1], part % k.shape[1]
        prompt = lengths[group]
        behind = up(prompt, LANES)  # the scores of the own tokens follow those of the prompt
        members = slots[group][slots[group] >= 0]
        for first in range(0, len(members), together):
            rows = members[first : first + together]
            for i in range(len(rows)):
                row = rows[i]
                for c in range(width):
                    own_keys[row, head, c, own[row]] = k[row, head, c]
                    own_values[row, head, own[row], c] = v[row, head, c]
                    for h in range(heads):
                        queries[i * heads + h, c] = q[row, head * heads + h, c] * scaling
            _clear(scores, behind)
            _clear(result, width)
            add_product(queries, prompt_keys[group, head], scores, len(rows) * heads, width, prompt)
            for i in range(len(rows)):
                seen = own[rows[i]] + 1
                whole, hidden = up(behind + seen, 64), max(prompt + seen - window, 0)
                _clear(part_of_one, up(seen, LANES))
                add_product(queries[i * heads :], own_keys[rows[i], head], part_of_one, heads, width, seen)
                for h in range(heads):
                    line, total = scores[i * heads + h], ZERO
                    for c in range(seen):
                        line[behind + c] = part_of_one[h, c]
                    _fill(line, 0, min(hidden, prompt), HIDDEN)
                    _fill(line, prompt, behind + max(hidden - prompt, 0), HIDDEN)
                    _fill(line, behind + seen, whole, HIDDEN)
                    highest = largest(line, whole)
                    for c in range(whole):
                        weight = exp(line[c] - highest)
                        line[c] = weight
                        total += weight
                    for c in range(whole):
                        line[c] /= total
            add_product(scores, prompt_values[group, head], result, len(rows) * heads, prompt, width)
            for i in range(len(rows)):
                _clear(part_of_one, width)
                add_product(
                    scores[i * heads :, behind:], own_values[rows[i], head], part_of_one, heads, own[rows[i]] + 1, width
                )
                for h in range(heads):
                    for c in range(width):
                        out[rows[i], head * heads + h, c] = result[i * heads + h, c] + part_of_one[h, c]


# --- log-probabilities --------------------------------------------------------------------------------------------------------


@kernel
def log_sums(thread, threads, logits, scale, lse, entropy):
    """Log-sum-exp and entropy in nats of each row of scale * logits [B, V], scale > 0."""
    for row in range(thread, len(logits), threads):
        line = logits[row]
        top, whole, along = largest(line, len(line)), 0.0, 0.0
        for start in range(0, len(line), 512):  # short sums in float32, their sum in float64
            total, pulled = ZERO, ZERO
            for c in range(start, min(start + 512, len(line))):
                z = (read(line, c) - top) * scale
                weight = exp(z)
                total += weight
                pulled += weight * max(z, HIDDEN)  # 0 * -inf would be NaN
            whole += np.float64(total)
            along += np.float64(pulled)
        lse[row] = math.log(whole) + top * scale
        entropy[row] = math.log(whole) - along / whole


@kernel
def log_sums_backward(thread, threads, logits, targets, scale, lse, entropy, grad, grad_entropy, out):
    """Gradients `out` [B, V] of the logits, from those of the targets' log-probabilities and of the entropies."""
    for row in range(thread, len(logits), threads):
        line, to, target, offset, mean, g, e = (
            logits[row],
            out[row],
            targets[row],
            lse[row],
            entropy[row],
            grad[row],
            grad_entropy[row],
        )
        logp = read(line, target) * scale - offset
        if e == 0:
            for c in range(len(line)):
                write(to, c, -exp(read(line, c) * scale - offset) * g * scale)
        else:
            for c in range(len(line)):
                z = read(line, c) * scale - offset
                write(to, c, -exp(z) * (g + e * (max(z, HIDDEN) + mean)) * scale)
        write(to, target, (g - exp(logp) * (g + e * (logp + mean))) * scale)
