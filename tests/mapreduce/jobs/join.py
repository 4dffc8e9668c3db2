"""Join users.csv (columns: user, name) with orders.csv (columns: user, product) by the user."""

from engine.mapreduce import JoinJob, main


class Purchases(JoinJob):
    records = "csv"
    left_input = "users.csv"

    def map_left(self, user):
        yield int(user["user"]), user["name"]

    def map_right(self, order):
        yield int(order["user"]), order["product"]

    def join(self, user, name, product):
        yield name, product


if __name__ == "__main__":
    raise SystemExit(main(Purchases))
