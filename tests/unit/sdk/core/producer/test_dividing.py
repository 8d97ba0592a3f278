"""Dividing a column among partitions, and merging it again."""

from random import Random

import pytest

from millpond._core.producer.dividing import Division


@pytest.mark.parametrize("seed", range(20))
def test_each_partition_gets_its_items_in_order_and_merging_restores_the_column(seed):
    random = Random(seed)
    count = random.choice([0, 1, 2, 300])
    numbers = random.choices([None, 0, 3, 999][: random.randint(1, 4)], k=count)
    column = [random.randbytes(4) for _ in numbers]
    division = Division(numbers, count)
    shares = division.divide(column)
    indexes = {number: [at for at in range(count) if numbers[at] == number] for number in numbers}
    assert {number: list(it) for number, it in division.indexes.items()} == indexes
    assert shares == {number: [column[at] for at in it] for number, it in indexes.items()}
    assert division.merge(shares) == column


def test_one_partition_stands_for_all_records():
    division = Division([7], 3)
    assert division.divide([1, 2, 3]) == {7: [1, 2, 3]}
    assert division.merge({7: iter([4, 5, 6])}) == [4, 5, 6]
