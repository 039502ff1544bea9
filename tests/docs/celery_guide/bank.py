"""The external service that the guide's tasks call. The order id selects the outcome."""


def charge(order_id):
    if order_id == "offline":
        raise ConnectionError
    if order_id == "declined":
        raise ValueError


def is_paid(order_id):
    charge(order_id)
    return order_id != "unpaid"
