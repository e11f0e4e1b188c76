"""The parts that record_transfers.py records."""
