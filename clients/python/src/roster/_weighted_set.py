"""A set with cheap immutable copies, from which a pick draws by position or by weight.

The values are kept in blocks. A new copy shares all blocks that haven't changed with the previous one.
"""

from bisect import bisect_right
from itertools import accumulate
from operator import attrgetter
from typing import Generic, TypeVar

T = TypeVar("T")

_BLOCK_SIZE = 128


class _Block(Generic[T]):
    __slots__ = ("sums", "values", "weight")

    def __init__(self, values: list[T], weights: list[int]) -> None:
        self.values = values
        self.sums = list(accumulate(weights))
        self.weight = self.sums[-1]


class Group(Generic[T]):
    """An immutable copy of a `WeightedSet`."""

    __slots__ = ("_blocks", "_starts", "size", "weight")

    def __init__(self, blocks: list[_Block[T]], size: int) -> None:
        self._blocks = tuple(blocks)
        self._starts = list(accumulate(map(attrgetter("weight"), blocks), initial=0))
        self.size = size
        self.weight: int = self._starts[-1]

    def at(self, position: int) -> T:
        return self._blocks[position // _BLOCK_SIZE].values[position % _BLOCK_SIZE]

    def covering(self, point: int) -> T:
        """Returns the value whose weight covers `point` if all weights are laid end to end."""
        number = bisect_right(self._starts, point) - 1
        block = self._blocks[number]
        return block.values[bisect_right(block.sums, point - self._starts[number])]


class WeightedSet(Generic[T]):
    """Holds a value and a weight for each key. A key only changes its position to fill the gap of a removed one."""

    def __init__(self) -> None:
        self._positions: dict[str, int] = {}
        self._keys: list[str] = []
        self._values: list[T] = []
        self._weights: list[int] = []
        self._blocks: list[_Block[T]] = []
        self._changed_blocks: set[int] = set()
        self._group: Group[T] = Group([], 0)

    def __len__(self) -> int:
        return len(self._keys)

    def put(self, key: str, value: T, weight: int) -> None:
        position = self._positions.setdefault(key, len(self._keys))
        if position < len(self._keys):
            self._values[position], self._weights[position] = value, weight
        else:
            self._keys.append(key)
            self._values.append(value)
            self._weights.append(weight)
        self._changed_blocks.add(position // _BLOCK_SIZE)

    def remove(self, key: str) -> None:
        position = self._positions.pop(key)
        last, value, weight = self._keys.pop(), self._values.pop(), self._weights.pop()
        self._changed_blocks.add(len(self) // _BLOCK_SIZE)
        if position < len(self):
            self._keys[position], self._positions[last] = last, position
            self.put(last, value, weight)

    def group(self) -> Group[T]:
        if self._changed_blocks:
            for number in sorted(self._changed_blocks):
                part = slice(number * _BLOCK_SIZE, (number + 1) * _BLOCK_SIZE)
                if values := self._values[part]:
                    self._blocks[number : number + 1] = [_Block(values, self._weights[part])]
                else:
                    del self._blocks[number:]
            self._changed_blocks.clear()
            self._group = Group(self._blocks, len(self))
        return self._group
