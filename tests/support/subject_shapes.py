"""The forms of NATS_SUBJECT that the manual shows, and partitions in any of their positions."""

SHAPES = (
    "{stream}.{database}.{collection}.{operation}.{id}",
    "{stream}.{collection}.{operation}.{id}",
    "{stream}.{field:tenant}.{collection}.{operation}.{id}",
    "{stream}.events.{collection}",
    "{stream}.{collection}.{operation}.all",
    "{stream}.{collection}.{field:to}.{field:type}",
)


def positions_in(shape):
    """Return the indexes that a further token can have."""
    return range(1, shape.count(".") + 2)


def with_partitions(shape, argument, position):
    """Insert `{partition:ARGUMENT}`, unless the argument is empty."""
    tokens = shape.split(".")
    tokens[position:position] = [f"{{partition:{argument}}}"] if argument else []
    return ".".join(tokens)
