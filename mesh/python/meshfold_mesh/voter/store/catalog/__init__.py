"""The records that the voters keep about routes, their writers and their usage of the store."""
