"""The results of a search: findings, their causes, and their files."""
