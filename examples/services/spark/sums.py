"""Sums the numbers below a limit by their last digit, which takes a shuffle between the workers."""

import os
import socket
import sys
from operator import add

from pyspark import SparkConf, SparkContext

# Wait for both executors, because the first would finish such a small job alone.
conf = SparkConf().setAppName("sums")
conf.set("spark.scheduler.minRegisteredResourcesRatio", "1")
conf.set("spark.scheduler.maxRegisteredResourcesWaitingTime", "10min")

with SparkContext(conf=conf) as spark:
    numbers = spark.range(int(sys.argv[1]), numSlices=4)
    sums = numbers.keyBy(lambda number: number % 10).reduceByKey(add).collect()
    print("sums:", [total for _, total in sorted(sums)])

    nodes = numbers.mapPartitions(lambda _: [(socket.gethostname(), os.environ["BERTH_NODE"])]).collectAsMap()
    print("computed by", ", ".join(sorted(nodes)), "on", len(set(nodes.values())), "nodes")
