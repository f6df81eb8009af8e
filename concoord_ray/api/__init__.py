"""The functions, the decorator and the handles that users call. ``concoord_ray`` exports them."""
