"""Reads the rows of text files, and tables as people and spreadsheets save them. It opens no file."""
