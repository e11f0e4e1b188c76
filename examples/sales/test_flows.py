from flows import sales


def test_small_orders_are_left_out(berth_run):
    assert berth_run(sales, minimum=70)["report"].tolist() == [220, 90]
