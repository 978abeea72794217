"""The addresses of the site."""

from django.urls import path

from . import views

urlpatterns = [path("", views.home), path("documents", views.documents), path("reviews", views.reviews)]
