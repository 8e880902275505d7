"""Takes the entries of outgoing routes from this mesh's store, and sends them."""
