"""The processes of the ``scheduler`` benchmark."""
