"""KV cache block allocation with prefix caching; bookkeeping only, no tensors.

A block holds the keys and values of `block_size` tokens. A full block is identified by a hash of its tokens and of all
earlier ones, so sequences with a common prefix share blocks (Kwon et al., "PagedAttention", arXiv 2309.06180, section
4). Only full blocks are shared and they are never written again, so there is no copy-on-write.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from hashlib import blake2b

BLOCK_SIZE = 16
"""Tokens per KV cache block."""


def hash_block(parent: bytes, tokens: Iterable[int], digests: Iterable[str] = ()) -> bytes:
    """Hash of a full block: of its tokens, of `parent`, the previous block's hash, and of the `digests` of the images
    that begin in it, since different images have the same tokens."""
    return blake2b(parent + array("q", tokens).tobytes() + "".join(digests).encode(), digest_size=16).digest()


class BlockPool:
    """Reference-counted blocks. Each is free, in use, or evictable (unreferenced but still in the prefix cache).

    Evictable blocks are reused in LRU order once no free block is left.
    """

    def __init__(self, num_blocks: int):
        self.num_blocks = num_blocks
        self._free = list(reversed(range(num_blocks)))
        self._ref_counts = [0] * num_blocks
        self._evictable: OrderedDict[int, None] = OrderedDict()
        self._block_by_hash: dict[bytes, int] = {}
        self._hash_by_block: dict[int, bytes] = {}

    @property
    def num_free(self) -> int:
        """Number of blocks that can be allocated, including evictable ones."""
        return len(self._free) + len(self._evictable)

    def allocate(self, count: int) -> list[int] | None:
        """Allocate `count` uninitialized blocks; None if fewer are available."""
        if count > self.num_free:
            return None
        allocated = []
        for _ in range(count):
            if self._free:
                block = self._free.pop()
            else:
                block, _ = self._evictable.popitem(last=False)
                del self._block_by_hash[self._hash_by_block.pop(block)]
            self._ref_counts[block] = 1
            allocated.append(block)
        return allocated

    def match_prefix(self, hashes: Iterable[bytes]) -> list[int]:
        """Return the cached blocks of the longest matching prefix of `hashes`, and add a reference to each."""
        matched = []
        for digest in hashes:
            block = self._block_by_hash.get(digest)
            if block is None:
                break
            self._evictable.pop(block, None)
            self._ref_counts[block] += 1
            matched.append(block)
        return matched

    def cache(self, block: int, digest: bytes) -> None:
        """Add a full block that is in use to the prefix cache. The first block cached under a hash wins."""
        if digest not in self._block_by_hash and block not in self._hash_by_block:
            self._block_by_hash[digest] = block
            self._hash_by_block[block] = digest

    def release(self, blocks: Sequence[int]) -> None:
        """Drop one reference to each block of a sequence. Its prefix, the most likely to be shared, is evicted last."""
        for block in reversed(blocks):
            self._ref_counts[block] -= 1
            if self._ref_counts[block] == 0:
                if block in self._hash_by_block:
                    self._evictable[block] = None
                else:
                    self._free.append(block)

    def invalidate(self, blocks: Iterable[int]) -> None:
        """Remove blocks that are in use from the prefix cache."""
        for block in blocks:
            if (digest := self._hash_by_block.pop(block, None)) is not None:
                del self._block_by_hash[digest]
