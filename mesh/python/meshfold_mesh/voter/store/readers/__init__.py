"""The JetStream consumers with which nodes read the store, and the age of their backlogs."""
