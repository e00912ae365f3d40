"""Which tests run where."""


def parameters_of(item):
    return item.callspec.params if hasattr(item, "callspec") else {}
