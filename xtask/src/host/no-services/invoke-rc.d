#!/bin/sh
# Starts no service.
