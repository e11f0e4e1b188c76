{{ config(materialized='ephemeral') }}

select * from {{ ref('loans') }} where days is not null
